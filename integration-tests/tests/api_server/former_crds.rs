//! Objects that 0.3.0 stored through a CRD open as the built-in kind.

use anyhow::ensure;
use hyper::Method;
use integration_tests::apiservers::ApiServers;
use integration_tests::host::Trial;
use integration_tests::{clients, host};
use serde_json::json;

const OLD_PREFIX: &str = "/registry/certificates.k8s.io/";
const BUNDLE: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles/office";

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("api_server_opens_the_trust_bundles_of_0_3_0", || {
        host::block_on(bundle_is_moved())
    })]
}

async fn bundle_is_moved() -> anyhow::Result<()> {
    let mut servers = ApiServers::start(1).await?;
    let store = format!("http://{}", servers.store_address());
    let stored = json!({
        "apiVersion": "certificates.k8s.io/v1beta1",
        "kind": "ClusterTrustBundle",
        "metadata": {"name": "office", "uid": "1", "labels": {"team": "a"}, "creationTimestamp": "2027-01-05T00:00:00Z"},
        "spec": {"trustBundle": "-----BEGIN CERTIFICATE-----\nMQ==\n-----END CERTIFICATE-----\n"},
    });
    clients::put(&store, &format!("{OLD_PREFIX}clustertrustbundles/office"), &stored.to_string())
        .await?;

    servers.kill_server(0)?;
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;

    let (_, served) = servers.rest(0).await?.request(Method::GET, BUNDLE, "").await?;
    let mut expected = stored;
    expected["apiVersion"] = json!("certificates.k8s.io/v1");
    expected["metadata"]["resourceVersion"] = served["metadata"]["resourceVersion"].clone();
    ensure!(served == expected, "{served}");
    ensure!(clients::count(&store, OLD_PREFIX).await? == 0);
    Ok(())
}
