//! Reads from the API without kubectl, whose start alone costs a tenth of a CPU-second. Polls use this.

use std::path::Path;
use std::sync::Arc;

use sampan_client::HttpsTransport;
use sampan_client::kubeconfig::Connection;
use sampan_net::TcpDialer;

use super::load;

pub fn connect(kubeconfig: &Path) -> Result<HttpsTransport, String> {
    let config = Connection::load(&[kubeconfig.to_owned()], None).map_err(|e| e.to_string())?;
    let credentials = config.credentials().map_err(|e| e.to_string())?;
    let (servers, dialer) = (vec![config.server], Arc::new(TcpDialer));
    HttpsTransport::with_servers(servers, config.trust, &credentials, "tests", dialer)
        .map_err(|e| e.to_string())
}

/// The body of a GET from a network namespace, or from the test's own.
pub fn get(
    client: HttpsTransport,
    namespace: Option<String>,
    path: &str,
) -> Result<String, String> {
    let path = path.to_owned();
    // Entering a namespace moves the thread, and the caller's thread may already have a runtime.
    let request = std::thread::spawn(move || {
        if let Some(namespace) = namespace {
            load::enter(Path::new(&namespace));
        }
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().unwrap();
        let body = runtime.block_on(client.get_path(&path));
        body.map_err(|error| format!("GET {path}: {error}"))
    });
    let body = request.join().unwrap()?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}
