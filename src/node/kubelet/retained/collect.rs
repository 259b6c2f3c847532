//! The background work on retained containers: adopts running ones, deletes obsolete ones, and reports large ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Service};
use sampan_util::Shutdown;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::choice::{Occupancy, is_obsolete};
use super::store::Record;
use super::{Claimant, Error, blocking, layer, occupancy, service_of};
use crate::context::Context;
use crate::disk_usage::size_of;
use crate::machine::Disk;
use crate::node::node_reference;
use crate::pod;
use crate::settings::CONTAINERD;

/// Lets the changes of one command arrive together.
const DEBOUNCE: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// Files are named as a cause of disk pressure from this size, or from a twentieth of the disk.
const LARGE_BYTES: u64 = 1 << 30;

pub(crate) async fn run(context: Arc<Context>, shutdown: Shutdown) {
    let work = async {
        context.retained.pods.synced().await;
        context.services.synced().await;
        tokio::join!(
            adopt_running(&context),
            keep_collecting(&context),
            report_under_pressure(&context)
        );
    };
    tokio::select! {
        () = work => {}
        () = shutdown.wait() => {}
    }
}

/// Adopts the containers that ran before this kubelet did.
async fn adopt_running(context: &Context) {
    let pods = &context.retained.pods;
    let mut pending = pods.list(None);
    pending.retain(|pod| service_of(pod).is_some() && context.settings.runtime_name == CONTAINERD);
    while !pending.is_empty() {
        sleep(DEBOUNCE).await;
        for known in std::mem::take(&mut pending) {
            let present = pods.get(Some(pod::namespace(&known)), pod::name(&known));
            let Some(present) = present.filter(|present| pod::uid(present) == pod::uid(&known))
            else {
                continue;
            };
            match adopt_pod(context, &present).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(pod = %pod::describe(&present), %error, "failed to retain a container's files");
                    sleep(RETRY_INTERVAL).await;
                }
            }
            pending.push(present);
        }
    }
}

/// False while the Pod's worker has yet to find its containers and volumes.
async fn adopt_pod(context: &Context, pod: &Arc<Pod>) -> Result<bool, Error> {
    let Some(view) = context.retained.views.get(pod::uid(pod)) else {
        return Ok(false);
    };
    if view.has_finished() {
        return Ok(true);
    }
    let has_volumes = pod::used_volumes(pod).all(|volume| view.volumes.contains_key(&volume.name));
    if !has_volumes || view.runtime.instances.is_empty() {
        return Ok(false);
    }
    for container in pod::init_containers(pod)
        .iter()
        .chain(&pod::spec(pod).containers)
    {
        let claimant = Claimant {
            context,
            pod,
            container,
            volumes: &view.volumes,
        };
        if let Some(run) = view.runtime.latest(&container.name) {
            claimant.adopt(run).await?;
        }
    }
    Ok(true)
}

async fn keep_collecting(context: &Context) {
    let changed = Arc::new(Notify::new());
    let notify = Arc::clone(&changed);
    context
        .services
        .on_later_change(move |_| notify.notify_one());
    let notify = Arc::clone(&changed);
    context.retained.pods.on_later_change(move |change| {
        if service_of(change.object()).is_some() {
            notify.notify_one();
        }
    });
    loop {
        let is_done = collect(context).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to delete the files of removed Compose containers");
            false
        });
        if is_done {
            changed.notified().await;
        } else {
            drop(timeout(RETRY_INTERVAL, changed.notified()).await);
        }
        sleep(DEBOUNCE).await;
    }
}

/// Deletes the containers that nothing will use again. False if one is left whose Pod is still ending.
async fn collect(context: &Context) -> Result<bool, Error> {
    let retained = &context.retained;
    let mut is_done = true;
    let mut all = retained.list().await?;
    for index in (0..all.len()).rev() {
        let record = &all[index].record;
        let records = Vec::from_iter(all.iter().map(|found| &found.record));
        let cached = context
            .services
            .get(Some(&record.namespace), &record.service);
        if !is_obsolete(record, cached.as_deref(), &records) {
            continue;
        }
        match occupancy(context, record) {
            Occupancy::Free => {}
            other => {
                is_done &= other == Occupancy::InUse;
                continue;
            }
        }
        // The cache may be behind the record.
        let service = context
            .client
            .get_opt::<Service>(Some(&record.namespace), &record.service);
        if !is_obsolete(record, service.await?.as_ref(), &records) {
            continue;
        }

        let known = all.remove(index);
        let forgotten = retained.change(move |store| {
            // A Pod may have taken it meanwhile.
            if store.reload(&known)?.record.holder == known.record.holder {
                known.forget()?;
            }
            Ok(())
        });
        forgotten.await?;
    }

    let abandoned = retained.change(|store| Ok(store.abandoned()?)).await?;
    blocking(move || abandoned.iter().try_for_each(|path| layer::remove(path))).await?;
    Ok(is_done)
}

/// No eviction frees these files, so an event names the command that does. `sampan why` reads it.
async fn report_under_pressure(context: &Context) {
    let mut pressure = context.pressure.clone();
    while pressure.wait_for(|pressure| pressure.disk).await.is_ok() {
        match largest_service(context).await {
            Ok(Some(((namespace, service), bytes))) => {
                let message = format!(
                    "Service {namespace}/{service} has {}Mi of files outside its volumes; `sampan compose -p {namespace} down {service}` deletes them",
                    bytes >> 20
                );
                let node = node_reference(&context.node_name);
                context
                    .recorder
                    .record(node, true, "LargeContainerFiles", message);
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to measure the files of Compose containers")
            }
        }
        let relieved = async { pressure.wait_for(|pressure| !pressure.disk).await.is_ok() };
        drop(timeout(REPORT_INTERVAL, relieved).await);
    }
}

/// The namespace and name of the service with the most bytes, if they matter for the disk.
async fn largest_service(context: &Context) -> Result<Option<((String, String), u64)>, Error> {
    let all = context.retained.list().await?;
    blocking(move || {
        let disk = all
            .first()
            .and_then(|first| Disk::read(&first.directory).ok());
        let min_bytes = disk.map_or(LARGE_BYTES, |disk| {
            LARGE_BYTES.min(disk.capacity_bytes / 20)
        });
        let mut sizes = BTreeMap::new();
        for found in all {
            let Record {
                namespace, service, ..
            } = found.record;
            *sizes.entry((namespace, service)).or_default() += size_of(&found.directory).bytes;
        }
        let large = sizes.into_iter().filter(|(_, bytes)| *bytes >= min_bytes);
        Ok(large.max_by_key(|(_, bytes)| *bytes))
    })
    .await
}
