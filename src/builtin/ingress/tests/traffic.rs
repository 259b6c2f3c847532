//! Whose requests count towards a failing route.

use super::*;
use crate::traffic::PROBE_USER_AGENT;

#[tokio::test]
async fn our_own_probes_add_no_failure_but_their_successes_count() {
    let mut cluster = Cluster::default();
    let respond = |request: Request<Incoming>| async move {
        let response = Response::builder().status(&request.uri().path()[1..]);
        Ok(response.body(sampan_net::empty()).unwrap())
    };
    cluster.backend("web", respond).await;
    cluster.objects = vec![ingress("web", &[], &["a.test Prefix / web"])];

    let (proxy, _) = cluster.serve(&[]);
    let compiled = compile(&cluster, &RetainedState::default(), &proxy.metrics);
    proxy.replace(compiled.table);
    let endpoint = compiled.retained.endpoints().next().unwrap();

    for (agent, status, score) in [
        (PROBE_USER_AGENT, 400, 0),
        (PROBE_USER_AGENT, 502, 0),
        ("browser", 502, 1),
        (PROBE_USER_AGENT, 502, 1),
        (PROBE_USER_AGENT, 200, 0),
    ] {
        let mut stream = connect(&proxy);
        let request =
            format!("GET /{status} HTTP/1.1\r\nHost: a.test\r\nUser-Agent: {agent}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        read_head(&mut stream).await;
        assert_eq!(endpoint.outcomes.score(), score, "{agent} {status}");
    }
}
