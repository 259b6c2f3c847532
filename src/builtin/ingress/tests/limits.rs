//! Timeouts, sizes and the budget.

use super::*;

#[tokio::test]
async fn large_and_slow_requests_are_bounded() {
    let cluster = Cluster::with(&["web"]).await;
    let (proxy, _) = cluster.serve(&[
        ingress(
            "a",
            &[("proxy-body-size", "1k"), ("proxy-send-timeout", "1")],
            &["a.test Prefix / web"],
        ),
        ingress(
            "b",
            &[("proxy-read-timeout", "1s")],
            &["b.test Prefix / web"],
        ),
    ]);
    let chunked = |size: usize| {
        format!(
            "Transfer-Encoding: chunked\r\n\r\n{size:x}\r\n{}\r\n0\r\n\r\n",
            "x".repeat(size)
        )
    };
    for (url, rest, expected) in [
        ("a.test/", chunked(1024), "1024 bytes"),
        ("a.test/", chunked(1025), " 413 "),
        (
            "a.test/",
            "Content-Length: 1025\r\n\r\n".to_owned(),
            " 413 ",
        ),
        (
            "a.test/",
            "Content-Length: 9\r\n\r\nhalf".to_owned(),
            " 408 ",
        ),
        (
            "a.test/",
            format!("X-Large: {}\r\n\r\n", "x".repeat(200_000)),
            " 431 ",
        ),
        ("b.test/hang", "\r\n".to_owned(), " 504 "),
    ] {
        let response = send(&proxy, "POST", url, &rest).await;
        assert!(
            response.contains(expected),
            "expected {expected}: {response}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_never_completes_a_request_is_closed() {
    let proxy = Proxy::new(Arc::default(), Arc::new(|_| Ok(None)), Budget::of_machine());
    let mut stream = connect(&proxy);
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\nX-Slow")
        .await
        .unwrap();
    let closed = tokio::time::timeout(std::time::Duration::from_secs(60), stream.read_u8()).await;
    assert!(closed.unwrap().is_err());
    assert_eq!(proxy.metrics.open_connections(), 0);
}

async fn listen(proxy: &Arc<Proxy>, socket: TcpListener) -> SocketAddr {
    let address = socket.local_addr().unwrap();
    tokio::spawn(listener::accept(
        socket,
        Listener::HTTP,
        None,
        Arc::clone(proxy),
        Shutdown::new(),
    ));
    address
}

#[tokio::test]
async fn a_loop_ends_after_a_few_hops() {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = Cluster::default();
    cluster
        .services
        .insert("web", vec![socket.local_addr().unwrap()]);
    let others = [
        ingress(
            "h2",
            &[("backend-protocol", "H2C")],
            &["h2.test Prefix / web"],
        ),
        ingress(
            "auth",
            &[("auth-url", "http://web/")],
            &["web Prefix / web"],
        ),
    ];
    let (proxy, _) = cluster.serve(
        &[
            behind("a", "headers: {customRequestHeaders: {CDN-Loop: ''}}"),
            others,
        ]
        .concat(),
    );
    listen(&proxy, socket).await;
    expect(
        &proxy,
        &[
            ("a.test/", " 508 "),
            ("h2.test/", " 508 "),
            ("web/", " 500 "),
        ],
    )
    .await;
    assert!(proxy.metrics.open_connections() < 20);
}

#[tokio::test]
async fn idle_clients_and_unfinished_headers_lock_nobody_out() {
    let cluster = Cluster::with(&["web"]).await;
    let (proxy, _) = cluster.serve_within(
        &[ingress("web", &[], &["a.test Prefix / web"])],
        Budget::new(4 << 20, 40),
    );
    let unfinished = format!("GET / HTTP/1.1\r\nX-Large: {}", "x".repeat(60_000));
    let mut holders = Vec::new();
    for _ in 0..4 {
        holders.push(connect(&proxy));
        holders
            .last_mut()
            .unwrap()
            .write_all(unfinished.as_bytes())
            .await
            .unwrap();
    }
    expect(&proxy, &[("a.test/", "<web>")]).await;
    check(
        "past the budget",
        &send(&proxy, "GET", "a.test/", &unfinished[16..]).await,
        " 503 ",
    );
    let (address, mut idle) = (
        listen(&proxy, TcpListener::bind("127.0.0.1:0").await.unwrap()).await,
        Vec::new(),
    );
    for _ in 0..50 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n")
        .await
        .unwrap();
    check("past the idle ones", &read_head(&mut stream).await, " 200 ");
    assert!(proxy.metrics.open_connections() <= 20);
}

/// `/endless` sends for ever, `/stall` one chunk and then nothing.
async fn streams(request: Request<Incoming>) -> Result<Response<sampan_net::Body>, Infallible> {
    use futures_util::stream::{self, StreamExt as _};
    let count = if request.uri().path() == "/endless" {
        usize::MAX
    } else {
        1
    };
    let frames = stream::repeat_with(|| {
        Ok(hyper::body::Frame::data(Bytes::from_static(
            &[b'x'; 16_000],
        )))
    })
    .take(count);
    let rest = stream::pending().take(usize::from(request.uri().path() == "/stall"));
    Ok(Response::new(
        http_body_util::StreamBody::new(frames.chain(rest)).boxed_unsync(),
    ))
}

async fn http2(proxy: &Arc<Proxy>) -> h2::client::SendRequest<Bytes> {
    let mut builder = h2::client::Builder::new();
    let (sender, connection) = builder
        .initial_connection_window_size(1 << 30)
        .handshake(connect(proxy))
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}

async fn get(sender: &mut h2::client::SendRequest<Bytes>, url: &str) -> Response<h2::RecvStream> {
    std::future::poll_fn(|cx| sender.poll_ready(cx))
        .await
        .unwrap();
    let (response, _) = sender
        .send_request(Request::get(url).body(()).unwrap(), true)
        .unwrap();
    tokio::time::timeout(DEADLINE, response)
        .await
        .unwrap()
        .unwrap()
}

#[tokio::test]
async fn a_refused_upload_is_not_reset_with_its_response() {
    let (proxy, _) = Cluster::default().serve(&[]);
    let mut sender = http2(&proxy).await.ready().await.unwrap();
    let request = Request::put("http://a.test/").body(()).unwrap();
    let (response, mut upload) = sender.send_request(request, false).unwrap();
    let mut response = response.await.unwrap();
    assert_eq!(response.status(), 404);
    while response.body_mut().data().await.is_some() {}
    let reset = std::future::poll_fn(|cx| upload.poll_reset(cx));
    assert!(
        tokio::time::timeout(Duration::from_millis(300), reset)
            .await
            .is_err()
    );
    upload.send_data(Bytes::from_static(b"rest"), true).unwrap();
}

#[tokio::test]
async fn paused_clients_block_no_other_and_time_out() {
    let mut cluster = Cluster::default();
    cluster.backend("web", streams).await;
    let (proxy, _) = cluster.serve(&[ingress(
        "web",
        &[("backend-protocol", "H2C")],
        &["a.test Prefix / web"],
    )]);
    let (mut sender, mut paused) = (http2(&proxy).await, Vec::new());
    // More than one connection to the backend takes.
    for _ in 0..110 {
        paused.push(get(&mut sender, "http://a.test/endless").await.into_body());
    }
    expect(&proxy, &[("a.test/", "xxx|\r\n0\r\n\r\n")]).await;
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(119)).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    tokio::time::resume();
    let ended = async { while paused[0].data().await.unwrap().is_ok() {} };
    tokio::time::timeout(DEADLINE, ended).await.unwrap();
}

#[tokio::test]
async fn timeouts_hold_for_both_protocols_on_both_sides() {
    let mut cluster = Cluster::with(&["echo"]).await;
    cluster.backend("web", streams).await;
    for protocol in ["HTTP", "H2C"] {
        let annotations = [
            ("backend-protocol", protocol),
            ("proxy-read-timeout", "500ms"),
            ("proxy-send-timeout", "1h"),
        ];
        let (proxy, _) = cluster.serve(&[ingress(
            "web",
            &annotations,
            &["a.test Prefix / echo", "a.test Prefix /stall web"],
        )]);
        let mut sender = http2(&proxy).await;
        assert_eq!(get(&mut sender, "http://a.test/hang").await.status(), 504);
        // Cut off, or refused if the machine is too busy to deliver the header in time; never complete.
        check(
            protocol,
            &send(&proxy, "GET", "a.test/stall", "\r\n").await,
            "HTTP/1.1|!\r\n0\r\n\r\n",
        );
        // A pause in the upload is not the backend's delay.
        let (mut response, mut body) = sender
            .send_request(Request::post("http://a.test/hang").body(()).unwrap(), false)
            .unwrap();
        assert!(
            tokio::time::timeout(Duration::from_millis(1200), &mut response)
                .await
                .is_err()
        );
        body.send_data(Bytes::new(), true).unwrap();
        assert_eq!(response.await.unwrap().status(), 504);
    }
}

#[tokio::test]
async fn the_window_of_a_large_upload_grows_within_the_budget() {
    let mut cluster = Cluster::default();
    cluster
        .raw("web", |stream| async move {
            let _unread = stream;
            std::future::pending().await
        })
        .await;
    // The optional eighth of the budget holds one large window.
    let objects = [ingress("web", &[], &["a.test Prefix / web"])];
    let (proxy, _) = cluster.serve_within(&objects, Budget::new(32 << 20, 100));
    let mut uploads = Vec::new();
    for (length, expected) in [
        (100_000, 128 << 10),
        (9_000_000, 2 << 20),
        (9_000_000, 128 << 10),
    ] {
        let mut builder = h2::client::Builder::new();
        let handshake = builder
            .max_send_buffer_size(8 << 20)
            .handshake::<_, Bytes>(connect(&proxy));
        let (mut sender, mut connection) = handshake.await.unwrap();
        let mut pings = connection.ping_pong().unwrap();
        tokio::spawn(connection);
        let request = Request::put("http://a.test/").header("content-length", length);
        let (response, mut body) = sender
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        body.reserve_capacity(8 << 20);
        // Each round trip lets one more exchange of settings finish.
        for _ in 0..5 {
            pings.ping(h2::Ping::opaque()).await.unwrap();
        }
        assert_eq!(body.capacity(), expected, "{length}");
        uploads.push((sender, response, body));
    }
}
