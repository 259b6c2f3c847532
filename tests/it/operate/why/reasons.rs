//! The errors that `sampan_reasons` recognizes, compared with the crates below it that write them.

use sampan_net::client::ClientError;
use sampan_reasons::api_server::{ProxyFailure, StoreFault};
use sampan_store::Error;

#[test]
fn errors_of_the_store_and_the_http_client_are_recognized() {
    let reason = String::new();
    for (error, fault) in [
        (Error::NoQuorum, Some(StoreFault::NoQuorum)),
        (Error::NoSpace, Some(StoreFault::DiskFull)),
        (Error::Inconsistent { reason }, Some(StoreFault::Untrusted)),
        (Error::Timeout, None),
    ] {
        assert_eq!(StoreFault::parse(&error.to_string()), fault, "{error}");
    }
    for (kind, failure) in [
        (std::io::ErrorKind::ConnectionRefused, ProxyFailure::Refused),
        (std::io::ErrorKind::TimedOut, ProxyFailure::NotConnected),
    ] {
        let error = ClientError::Connect {
            host: "pod".to_owned(),
            port: 80,
            source: kind.into(),
        };
        let message = format!("error trying to reach service: {error}");
        assert_eq!(ProxyFailure::parse(&message), Some(failure), "{error}");
    }
}
