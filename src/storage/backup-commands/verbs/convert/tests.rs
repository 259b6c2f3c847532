//! Each conversion, interrupted at every write.

#![allow(clippy::unwrap_used)]

use futures_util::FutureExt as _;
use sampan_replication::host::volume_at;

use super::*;
use crate::parts::operation::tests::commands::{Run, VolumeMove};
use crate::parts::operation::tests::fixture::Kind;
use crate::parts::operation::tests::harness::{Command, Session, interrupt_everywhere};
use crate::parts::operation::tests::world::{NAMESPACE, World, path_of};

const DIRECTORY: Request = Request::Directory;
const REPLICATED: Request = Request::Replicated { bytes: None };

impl Command for Request {
    fn run<'a>(&'a self, admin: &'a Admin, _: &'a Session) -> Run<'a> {
        async move {
            let claim = ObjectKey::new(NAMESPACE, "db");
            convert(admin, &claim, *self, Consent::Ask).await.map(drop)
        }
        .boxed_local()
    }

    fn is_done(&self, world: &World) -> bool {
        let has_kind = world.volume("db").is_some_and(|volume| {
            let is_replicated = volume_at(path_of(&volume)).is_some();
            volume["spec"]["local"].is_object()
                && is_replicated == matches!(self, Self::Replicated { .. })
        });
        has_kind && world.runs_on_all_writes()
    }
}

async fn interrupt(kind: Kind, request: Request) -> String {
    let others: [&dyn Command; 3] = [&DIRECTORY, &REPLICATED, &VolumeMove("b")];
    interrupt_everywhere(&World::release(&[("db", kind)]), &request, &others).await
}

#[tokio::test(start_paused = true)]
async fn a_conversion_to_a_replicated_volume_survives_every_interruption() {
    assert_eq!(
        interrupt(Kind::Local, REPLICATED).await,
        "stop copy-to-replicated switch retire release"
    );
}

#[tokio::test(start_paused = true)]
async fn a_conversion_to_a_directory_survives_every_interruption() {
    assert_eq!(
        interrupt(Kind::Replicated, DIRECTORY).await,
        "stop copy-to-directory switch release"
    );
}

#[tokio::test(start_paused = true)]
async fn a_conversion_of_a_foreign_volume_to_a_directory_survives_every_interruption() {
    assert_eq!(
        interrupt(Kind::Foreign, DIRECTORY).await,
        "stop mount-original copy-to-directory switch delete-misplaced-pods release"
    );
}

#[tokio::test(start_paused = true)]
async fn a_conversion_of_a_foreign_volume_to_a_replicated_one_survives_every_interruption() {
    assert_eq!(
        interrupt(Kind::Foreign, REPLICATED).await,
        "stop mount-original copy-to-replicated switch delete-misplaced-pods release"
    );
}
