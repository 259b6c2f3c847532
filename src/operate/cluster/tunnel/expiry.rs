//! Chooses the moment at which a tunnel ends because its certificate expires. The node then reconnects with its renewed one.

use std::time::Duration;

use sampan_net::BoxedIo;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::io::{InspectReader, InspectWriter};

/// How long before the expiry a tunnel may end.
const WINDOW: Duration = Duration::from_secs(4);
/// After this long without traffic, a response is unlikely to be under way.
const LULL: Duration = Duration::from_millis(300);

/// Returns the stream, and a channel that changes with each of its reads and writes.
pub(super) fn observe(stream: BoxedIo) -> (BoxedIo, watch::Receiver<()>) {
    let (sender, traffic) = watch::channel(());
    let notify = move |_: &[u8]| sender.send_replace(());
    let stream = InspectReader::new(InspectWriter::new(stream, notify.clone()), notify);
    (Box::new(stream), traffic)
}

/// Returns at the first lull shortly before `validity` has passed, and at the latest when it has.
pub(super) async fn wait(validity: Duration, mut traffic: watch::Receiver<()>) {
    let lull = async {
        sleep(validity.saturating_sub(WINDOW)).await;
        while matches!(timeout(LULL, traffic.changed()).await, Ok(Ok(()))) {}
    };
    drop(timeout(validity, lull).await);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::AsyncWriteExt as _;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tunnel_ends_after_its_transfer_but_never_after_its_certificate() {
        for (writes, millis) in [(0, 16_300), (180, 18_300), (300, 20_000)] {
            let (near, _far) = tokio::io::duplex(1000);
            let (mut stream, traffic) = observe(Box::new(near));
            let transfer = async {
                for _ in 0..writes {
                    sleep(Duration::from_millis(100)).await;
                    stream.write_u8(0).await.unwrap();
                }
            };
            let ended = async {
                let start = Instant::now();
                wait(Duration::from_secs(20), traffic).await;
                start.elapsed()
            };
            assert_eq!(tokio::join!(transfer, ended).1.as_millis(), millis);
        }
    }
}
