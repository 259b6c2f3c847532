//! DELETE of a collection: lists, then deletes each object that it found.

use futures_util::future::join_all;
use sampan_api::resource::api_version;
use sampan_api::{Reason, Status};
use sampan_client::List;

use super::super::call::Call;
use super::super::filter::Filter;
use super::super::object::Object;
use super::delete::{DeleteOptions, delete};
use super::list;
use crate::request::Reply;

/// The number of concurrent deletions, which the store commits together.
const AT_ONCE: usize = 32;

pub async fn run(mut call: Call) -> Result<Reply, Status> {
    list::validate(&call)?;
    let options = DeleteOptions::of(&mut call)?;
    options.warn(&mut call);
    let filter = Filter::of(&call)?;
    let page = list::select(&call, &filter).await?;
    call.options.dry_run.clone_from(&options.dry_run);
    let items = page.items(&call).await?;
    for part in page.objects.chunks(AT_ONCE) {
        let deletions = part
            .iter()
            .map(|object| delete_one(call.without_body(), object, options.clone()));
        // Await all deletions even if one fails, so that none is left half done.
        let results = join_all(deletions).await;
        results.into_iter().collect::<Result<(), Status>>()?;
    }
    Ok(Reply::List {
        warnings: call.warnings.take(),
        kind: call.def.list_kind.to_string(),
        api_version: api_version(&call.version.group, &call.version.version),
        list: List {
            resource_version: page.revision.to_string(),
            continue_token: page.next.map(|token| token.encode()),
            remaining_item_count: page.remaining,
            items,
        },
    })
}

async fn delete_one(
    mut call: Call,
    object: &Object,
    mut options: DeleteOptions,
) -> Result<(), Status> {
    if call.def.is_namespaced() {
        call.target.namespace = Some(object.namespace().to_owned());
    }
    match delete(&mut call, object.name(), &mut options).await {
        Err(status) if !status.is(Reason::NotFound) => Err(status),
        _ => Ok(()),
    }
}
