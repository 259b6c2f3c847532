//! Programs of other people: an operator on the `kube` crate, kubectl, Helm, Python's `kubernetes` package.

mod helm;
mod kubectl;
mod operator;
mod python;
mod streams;

use kube::config::{Config, KubeConfigOptions, Kubeconfig};

use crate::support::process::Sampan;

/// The `kube` crate's client, as the administrator, by the kubeconfig that kubectl uses.
pub(crate) async fn client_of(sampan: &Sampan) -> kube::Client {
    // More than one dependency brings rustls: the provider has to be named. Another test may have done it.
    sampan_net::install_crypto_provider();
    let kubeconfig = Kubeconfig::read_from(sampan.kubeconfig()).unwrap();
    let options = KubeConfigOptions::default();
    let config = Config::from_custom_kubeconfig(kubeconfig, &options)
        .await
        .unwrap();
    kube::Client::try_from(config).unwrap()
}
