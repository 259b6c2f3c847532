#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_api::Verb;
use serde_json::json;
use tokio::time::Instant;

use super::*;
use crate::testing::FakeServer;
use crate::{DeleteOptions, Patch};

fn map(name: &str, app: &str) -> ConfigMap {
    serde_json::from_value(
        json!({"metadata": {"namespace": "ns", "name": name, "labels": {"app": app}}}),
    )
    .unwrap()
}

async fn selected(api: &Reconciler) -> usize {
    api.follow_with::<ConfigMap>(None, ListParams::labels("app=ours"), |_| true)
        .await
        .list(None)
        .len()
}

async fn lagging(delay: Duration) -> (FakeServer, Reconciler) {
    let server = FakeServer::new();
    server.delay_events("configmaps", delay);
    let api = Reconciler::new(server.client(), Shutdown::new());
    assert_eq!(selected(&api).await, 0);
    (server, api)
}

#[tokio::test(start_paused = true)]
async fn a_slow_cache_shows_each_own_write() {
    let (_, api) = lagging(SHORT_WAIT / 4).await;
    api.client.create(&map("a", "ours")).await.unwrap();
    assert_eq!(selected(&api).await, 1);

    api.client.create(&map("b", "ours")).await.unwrap();
    api.client
        .delete::<ConfigMap>(Some("ns"), "b", &DeleteOptions::default())
        .await
        .unwrap();
    assert_eq!(selected(&api).await, 1);

    let relabel = Patch::Merge(json!({"metadata": {"labels": {"app": "other"}}}));
    api.client
        .patch::<ConfigMap>(Some("ns"), "a", &relabel)
        .await
        .unwrap();
    // The fake server sends no event for an object that leaves a selection, so the wait for that event runs to its end.
    let began = Instant::now();
    selected(&api).await;
    assert_eq!(began.elapsed(), SHORT_WAIT);
}

#[tokio::test(start_paused = true)]
async fn a_lost_link_delays_once_and_only_for_a_write_that_the_cache_would_show() {
    let (server, api) = lagging(Duration::from_hours(1)).await;
    let began = Instant::now();
    api.client.create(&map("a", "other")).await.unwrap();
    server.fail_next(
        Verb::Create,
        "configmaps",
        Error::Unreachable(String::new()),
    );
    api.client.create(&map("b", "ours")).await.unwrap_err();
    selected(&api).await;
    assert_eq!(began.elapsed(), Duration::ZERO);

    api.client.create(&map("b", "ours")).await.unwrap();
    for _ in 0..2 {
        assert_eq!(selected(&api).await, 0);
        assert_eq!(began.elapsed(), SHORT_WAIT);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_shares_a_reconcile_and_a_single_change_does_not_wait() {
    struct Times(Instant, Vec<u128>);
    impl Reconcile for Times {
        const IS_BATCHED: bool = true;
        async fn reconcile(&mut self, _: &Reconciler) -> Result<(), Error> {
            self.1.push(self.0.elapsed().as_millis());
            Ok(())
        }
    }

    let api = Reconciler::new(FakeServer::new().client(), Shutdown::new());
    let began = Instant::now();
    let changes = async {
        for millis in (1000..=1200).step_by(5).chain([2000, 3000]) {
            tokio::time::sleep_until(began + Duration::from_millis(millis)).await;
            api.waker()();
        }
        api.stop.trigger();
    };
    let mut times = Times(began, Vec::new());
    tokio::join!(api.run("test", &mut times), changes);
    assert_eq!(times.1, [0, 1000, 1005, 1225, 2000]);
}

#[tokio::test(start_paused = true)]
async fn a_panic_is_retried_like_an_error_and_both_are_counted() {
    struct Flaky(u32);
    impl Reconcile for Flaky {
        async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
            self.0 += 1;
            match self.0 {
                1 => panic!("the first reconcile"),
                2 => return Err(Error::Malformed("the second".to_owned())),
                _ => api.stop.trigger(),
            }
            Ok(())
        }
    }

    let api = Reconciler::new(FakeServer::new().client(), Shutdown::new());
    api.run("flaky", &mut Flaky(0)).await;

    let mut text = String::new();
    Metrics::of_process().render(&mut text);
    for result in ["panic", "error", "success"] {
        let line = format!(
            "controller_runtime_reconcile_total{{controller=\"flaky\",result=\"{result}\"}} 1\n"
        );
        assert!(text.contains(&line), "no {line} in\n{text}");
    }
    assert!(text.contains("workqueue_retries_total{name=\"flaky\"} 2\n"));
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "attempt 4")]
async fn a_panic_that_keeps_coming_fails_the_component() {
    struct Broken(u32);
    impl Reconcile for Broken {
        async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
            self.0 += 1;
            assert!(self.0 > 9, "attempt {}", self.0);
            api.stop.trigger();
            Ok(())
        }
    }

    let api = Reconciler::new(FakeServer::new().client(), Shutdown::new());
    api.run("broken", &mut Broken(0)).await;
}
