//! Creates per second with several clients.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, DeleteOptions};

use crate::arguments::Arguments;
use crate::process;
use crate::raw::{JSON, Raw};
use crate::stats::Durations;

pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let count: usize = arguments.value("count", 2000)?;
    let clients: usize = arguments.value("clients", 8)?;
    let size: usize = arguments.value("size", 1024)?;
    let pids = arguments.pids()?;
    Arguments::runtime()?.block_on(async {
        let admin = arguments.client()?;
        let namespace = make_namespace(&admin, "bench-create").await?;
        let mut writers = Vec::new();
        for number in 0..clients {
            writers.push(Writer::new(arguments, &namespace, number, count / clients, size).await?);
        }
        let before = process::usage(&pids)?;
        let started = Instant::now();
        let written = try_join_all(writers.into_iter().map(Writer::run)).await?;
        let all: Vec<Duration> = written
            .iter()
            .flatten()
            .map(|time| time.end - time.start)
            .collect();
        let wall = started.elapsed().as_secs_f64();
        println!(
            "create: {:.0}/s, {clients} clients, {size} bytes, {}",
            all.len() as f64 / wall,
            Durations::new(all.clone()).line()
        );
        if !pids.is_empty() {
            process::print_per_operation(before, process::usage(&pids)?, all.len(), "create");
        }
        admin
            .delete::<Namespace>(None, &namespace, &DeleteOptions::default())
            .await?;
        Ok(())
    })
}

/// Creates ConfigMaps one after another; its connection and its objects are made before the clock runs.
pub(crate) struct Writer {
    way: Raw,
    path: String,
    objects: Vec<Vec<u8>>,
}

impl Writer {
    pub(crate) async fn new(
        arguments: &Arguments,
        namespace: &str,
        writer: usize,
        count: usize,
        size: usize,
    ) -> anyhow::Result<Self> {
        let way = arguments.raw()?;
        way.get("/version", JSON).await?;
        let object = |number| {
            serde_json::to_vec(&config_map(namespace, &format!("c{writer}-{number}"), size))
        };
        Ok(Self {
            way,
            path: format!("/api/v1/namespaces/{namespace}/configmaps"),
            objects: (0..count).map(object).collect::<Result<_, _>>()?,
        })
    }

    /// When each was sent and answered.
    pub(crate) async fn run(self) -> anyhow::Result<Vec<Range<Instant>>> {
        let mut all = Vec::with_capacity(self.objects.len());
        for object in self.objects {
            let sent = Instant::now();
            self.way.post(&self.path, object.into()).await?;
            all.push(sent..Instant::now());
        }
        Ok(all)
    }
}

pub(crate) fn config_map(namespace: &str, name: &str, size: usize) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta {
            namespace: Some(namespace.to_owned()),
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        data: Some(BTreeMap::from([("data".to_owned(), "x".repeat(size))])),
        ..ConfigMap::default()
    }
}

pub(crate) async fn make_namespace(client: &Client, prefix: &str) -> anyhow::Result<String> {
    let namespace = Namespace {
        metadata: ObjectMeta {
            generate_name: Some(format!("{prefix}-")),
            ..ObjectMeta::default()
        },
        ..Namespace::default()
    };
    let made = client.create(&namespace).await?;
    Ok(made.metadata.name.unwrap_or_default())
}
