//! What passes through the proxy, byte by byte.

use rand::{RngExt as _, SeedableRng as _};

use super::*;

#[tokio::test]
async fn a_websocket_outlives_a_change_of_the_table() {
    let (proxy, _) =
        Cluster::with(&["web"])
            .await
            .serve(&[ingress("web", &[], &["a.test Prefix / web"])]);
    let mut stream = connect(&proxy);
    stream
        .write_all(
            b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
        )
        .await
        .unwrap();
    assert!(read_head(&mut stream).await.starts_with("HTTP/1.1 101"));
    proxy.replace(Default::default());
    stream.write_u32(7).await.unwrap();
    assert_eq!(stream.read_u32().await.unwrap(), 7);
}

#[tokio::test]
async fn http2_clients_reach_grpc_and_http1_backends() {
    let (proxy, _) = Cluster::with(&["web"]).await.serve(&[
        ingress(
            "grpc",
            &[("backend-protocol", "GRPC")],
            &["grpc.test Prefix / web"],
        ),
        ingress("web", &[], &["web.test Prefix / web"]),
    ]);
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(connect(&proxy)))
            .await
            .unwrap();
    tokio::spawn(connection);
    for (host, parts, has_trailers) in [
        (
            "grpc.test",
            [
                "HTTP/2.0 http://grpc.test/call 3000000 bytes",
                r#""te": "trailers""#,
            ],
            true,
        ),
        (
            "web.test",
            ["HTTP/1.1 /call 3000000 bytes", r#""cookie": "a=1; b=2""#],
            false,
        ),
    ] {
        let request = Request::post(format!("http://{host}/call"))
            .header("te", "trailers")
            .header("cookie", "a=1")
            .header("cookie", "b=2");
        let request = request
            .body(Full::new(Bytes::from(vec![0; 3_000_000])))
            .unwrap();
        let body = sender
            .send_request(request)
            .await
            .unwrap()
            .collect()
            .await
            .unwrap();
        assert_eq!(body.trailers().is_some(), has_trailers);
        let text = String::from_utf8(body.to_bytes().into()).unwrap();
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

/// Answers with the bytes that it got, up to a final `END`, or acts as the path says.
async fn mirror(mut stream: TcpStream) {
    let mut got = read_head(&mut stream).await;
    let fixed = match got.split(' ').nth(1).unwrap() {
        "/refuse" => "HTTP/1.1 401 No\r\nContent-Length: 0\r\n\r\n",
        "/hints" => {
            "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 200 OK\r\nServer : device\r\nETag: x\r\n\r\nto the end"
        }
        "/cut" => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n",
        "/twice" => "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        _ => "",
    };
    if fixed.is_empty() && got.contains("Expect") {
        stream
            .write_all(b"HTTP/1.1 100 Continue\r\n\r\n")
            .await
            .unwrap();
    }
    while fixed.is_empty() && got.contains("X-Body") && !got.ends_with("END") {
        got.push(stream.read_u8().await.unwrap().into());
    }
    let mirrored = format!(
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{got}",
        got.len()
    );
    stream
        .write_all(if fixed.is_empty() { &mirrored } else { fixed }.as_bytes())
        .await
        .unwrap();
    stream.shutdown().await.unwrap();
    drop(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await);
}

async fn mirrored() -> Arc<Proxy> {
    let mut cluster = Cluster::default();
    cluster.raw("web", mirror).await;
    cluster
        .serve(&[ingress("web", &[], &["a.test Prefix / web"])])
        .0
}

#[tokio::test]
async fn messages_pass_as_they_were_written() {
    let proxy = mirrored().await;
    let many: String = (0..300)
        .map(|number| format!("X-Field-{number}: 1\r\n"))
        .collect();
    for (method, url, rest, expected) in [
        (
            "GET",
            "a.test:8080/?q={job=\"<a>\"}",
            "Sec-WebSocket-Key: k\r\n\r\n",
            "/?q={job=\"<a>\"} |Sec-WebSocket-Key|X-Forwarded-Port: 8080",
        ),
        (
            "GET",
            "a.test/",
            "X-Body: 1\r\nTransfer-Encoding: chunked\r\n\r\n3;x=y\r\nEND\r\n0\r\n\r\n",
            "chunked\r\n\r\n3\r\nEND",
        ),
        ("POST", "a.test/", "\r\n", "Content-Length: 0"),
        ("GET", "a.test/", &(many + "\r\n"), "X-Field-299"),
        ("HEAD", "a.test/", "\r\n", "Content-Length: 1|!Host"),
        (
            "GET",
            "a.test/hints",
            "\r\n",
            "103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 200|Server: device|ETag: x|to the end\r\n0\r\n\r\n",
        ),
        ("GET", "a.test/cut", "\r\n", "first|!\r\n0\r\n"),
        ("GET", "a.test/twice", "\r\n", " 502 "),
    ] {
        check(url, &send(&proxy, method, url, rest).await, expected);
    }
}

#[tokio::test]
async fn the_backend_decides_whether_a_client_sends_its_body() {
    let proxy = mirrored().await;
    let asking = "X-Body: 1\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\n";
    check(
        "refused",
        &send(&proxy, "PUT", "a.test/refuse", asking).await,
        " 401 |Connection: close|! 100 ",
    );
    let mut stream = connect(&proxy);
    stream
        .write_all(
            format!("PUT / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n{asking}").as_bytes(),
        )
        .await
        .unwrap();
    assert_eq!(
        read_head(&mut stream).await,
        "HTTP/1.1 100 Continue\r\n\r\n"
    );
    stream.write_all(b"END").await.unwrap();
    check("invited", &read_all(stream).await, " 200 |END|! 100 ");
}

#[tokio::test]
async fn ambiguous_framing_ends_the_connection() {
    let (proxy, _) =
        Cluster::with(&["web"])
            .await
            .serve(&[ingress("web", &[], &["a.test Prefix / web"])]);
    for rest in [
        "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        "Content-Length: 0\r\nContent-Length: 5\r\n\r\n",
        "Content-Length: +0\r\n\r\n",
        "Content-Length : 0\r\n\r\n",
        "Content-Length: 18446744073709551616\r\n\r\n",
        "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\n0\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\n0\r\n\n",
        "Transfer-Encoding: chunked\r\n\r\n0\r\nA: b\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\n0\x0c\r\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\n+0\r\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\n1\r\nabc0\r\n\r\n",
        "Transfer-Encoding: chunked\r\n\r\n10000000000000000\r\n\r\n",
        "X-Folded: a\r\n b\r\n\r\n",
        "Host: b.test\r\n\r\n",
    ] {
        let mut stream = connect(&proxy);
        let requests = format!(
            "POST / HTTP/1.1\r\nHost: a.test\r\n{rest}GET /second HTTP/1.1\r\nHost: a.test\r\n\r\n"
        );
        stream.write_all(requests.as_bytes()).await.unwrap();
        check(rest, &read_all(stream).await, "HTTP/1.1 400|!second");
    }
    // The body of a refused request is not read as the next one.
    let inner = "GET /second HTTP/1.1\r\nHost: a.test\r\n\r\n";
    let mut stream = connect(&proxy);
    let outer = format!(
        "POST / HTTP/1.1\r\nHost: b.test\r\nContent-Length: {}\r\n\r\n{inner}",
        inner.len()
    );
    stream.write_all(outer.as_bytes()).await.unwrap();
    check("refused", &read_all(stream).await, " 404 |!second");
}

#[tokio::test]
async fn pipelined_requests_keep_their_bodies_however_they_are_cut() {
    let (proxy, _) =
        Cluster::with(&["web"])
            .await
            .serve(&[ingress("web", &[], &["a.test Prefix / web"])]);
    for seed in 0..30 {
        let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
        let (mut bytes, mut expected) = (String::new(), Vec::new());
        for number in 0..4 {
            let sizes =
                [0; 3].map(|_| 1 + (rng.random_range(0..70_000) >> rng.random_range(0..16)));
            let (total, padding) = (sizes.iter().sum::<usize>(), "p".repeat(sizes[0] % 9000));
            bytes += &format!("POST /{number} HTTP/1.1\r\nHost: a.test\r\nX-Pad: {padding}\r\n");
            bytes += &match rng.random() {
                true => format!("Content-Length: {total}\r\n\r\n{}", "x".repeat(total)),
                false => {
                    let chunks = sizes.map(|size| format!("{size:X}\r\n{}\r\n", "x".repeat(size)));
                    format!(
                        "Transfer-Encoding: chunked\r\n\r\n{}0\r\nA: b\r\n\r\n",
                        chunks.concat()
                    )
                }
            };
            expected.push(format!("/{number} {total} bytes"));
        }
        bytes += "GET / HTTP/1.0\r\nHost: a.test\r\n\r\n";
        let (mut stream, mut rest) = (connect(&proxy), bytes.as_bytes());
        while !rest.is_empty() {
            let count = 1 + (rng.random_range(0..20_000) >> rng.random_range(0..15));
            let (now, later) = rest.split_at(count.min(rest.len()));
            stream.write_all(now).await.unwrap();
            tokio::task::yield_now().await;
            rest = later;
        }
        check(
            &format!("seed {seed}"),
            &read_all(stream).await,
            &expected.join("|"),
        );
    }
}

#[tokio::test]
async fn damaged_requests_cause_no_panic() {
    let (proxy, _) = Cluster::with(&["web"])
        .await
        .serve(&behind("a", "stripPrefixRegex: {regex: ['/.']}"));
    let whole = b"POST http://a.test:80/%41;b/c?d HTTP/1.1\r\nHost: a.test\r\nConnection: te\r\nTransfer-Encoding: chunked\r\n\r\n1;a\r\nb\r\n0\r\nC: d\r\n\r\n";
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    for _ in 0..2000 {
        let mut bytes = whole.to_vec();
        for _ in 0..rng.random_range(1..4) {
            let parts: [&[u8]; 10] = [
                b"",
                b"\r",
                b"\n",
                b" ",
                b"%",
                b":",
                b"\xff",
                b"\0",
                "é".as_bytes(),
                b"/../",
            ];
            let at = rng.random_range(0..bytes.len());
            bytes.splice(
                at..=at,
                parts[rng.random_range(0..parts.len())].iter().copied(),
            );
        }
        let (mut ours, theirs) = tokio::io::duplex(1 << 16);
        ours.write_all(&bytes).await.unwrap();
        ours.shutdown().await.unwrap();
        let peer = Peer::new(&proxy, Listener::HTTP, CLIENT.parse().unwrap()).unwrap();
        listener::serve(Box::new(theirs), peer, Shutdown::new()).await;
    }
    assert_eq!(proxy.metrics.open_connections(), 0);
}
