//! A gRPC server and client of `tonic`, with the proxy between them.

use futures_util::StreamExt as _;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use super::*;

type Text = ProstCodec<String, String>;

/// `Shout` answers each message of a stream, and fails at an empty one. There is no other method.
async fn server(request: Request<Incoming>) -> Result<Response<sampan_net::Body>, Infallible> {
    let shout = tower::service_fn(|call: tonic::Request<Streaming<String>>| async move {
        let user = call
            .metadata()
            .get("user")
            .cloned()
            .ok_or(Status::unauthenticated("who?"))?;
        let mut response = tonic::Response::new(call.into_inner().map(|text| match text? {
            text if text.is_empty() => Err(Status::invalid_argument("nothing to shout")),
            text => Ok(text.to_uppercase()),
        }));
        response.metadata_mut().insert("user", user);
        Ok(response)
    });
    let response = tonic::server::Grpc::new(Text::default())
        .streaming(shout, request)
        .await;
    Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
}

#[tokio::test]
async fn streams_metadata_and_status_pass_in_both_directions() {
    let mut cluster = Cluster::default();
    cluster.backend("grpc", server).await;
    let route = "routes: [{match: 'Header(`Content-Type`, `application/grpc`)', services: [{name: grpc, port: 80, scheme: h2c}]}]";
    let (proxy, _) = cluster.serve(&[custom("IngressRoute", "grpc", route)]);
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    tokio::spawn(listener::accept(
        socket,
        Listener::HTTP,
        None,
        proxy,
        Shutdown::new(),
    ));
    let channel = tonic::transport::Endpoint::from_shared(url)
        .unwrap()
        .connect()
        .await
        .unwrap();
    let call = async |user: Option<&str>| {
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel::<String>();
        let mut request = tonic::Request::new(futures_util::stream::poll_fn(move |cx| {
            receiver.poll_recv(cx)
        }));
        if let Some(user) = user {
            request.metadata_mut().insert("user", user.parse().unwrap());
        }
        let mut client = tonic::client::Grpc::new(channel.clone());
        client.ready().await.unwrap();
        (
            sender,
            client
                .streaming(
                    request,
                    "/test.Echo/Shout".parse().unwrap(),
                    Text::default(),
                )
                .await,
        )
    };
    assert_eq!(
        call(None).await.1.unwrap_err().code(),
        Code::Unauthenticated
    );
    for fails in [false, true] {
        let (sender, response) = call(Some("ann")).await;
        let (metadata, mut answers, _) = response.unwrap().into_parts();
        assert_eq!(metadata.get("user").unwrap(), "ann");
        // Each answer comes before the next message is sent, also one that is larger than every window.
        for text in ["hi".to_owned(), "x".repeat(2_000_000)] {
            sender.send(text.clone()).unwrap();
            assert!(answers.message().await.unwrap() == Some(text.to_uppercase()));
        }
        if fails {
            sender.send(String::new()).unwrap();
            assert_eq!(
                answers.message().await.unwrap_err().message(),
                "nothing to shout"
            );
        } else {
            drop(sender);
            assert_eq!(answers.message().await.unwrap(), None);
        }
    }
}
