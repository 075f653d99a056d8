//! The `proxy` subresource relays protocol upgrades to pods and rejects targets on the API server's
//! own host.

use anyhow::ensure;
use hyper::Method;
use integration_tests::apiservers::ApiServers;
use integration_tests::host;
use integration_tests::host::Trial;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

const DEFAULT_NAMESPACE_PATH: &str = "/api/v1/namespaces/default";
const POD_IP: &str = "10.244.0.5";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_api_server_proxies_protocol_upgrades", || {
        host::block_on(proxies_protocol_upgrades())
    })])
}

async fn proxies_protocol_upgrades() -> anyhow::Result<()> {
    host::output("ip", &["addr", "add", POD_IP, "dev", "lo"])?;
    let listener = TcpListener::bind("0.0.0.0:80").await?;
    let servers = ApiServers::start(1).await?;
    let rest = servers.rest(0).await?;
    let object = |spec| json!({"metadata": {"name": "default"}, "spec": spec});
    let status_with_ip = |ip| json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}});

    // Proxying to an ExternalName Service or to a loopback pod IP is rejected.
    for (method, path, body, wanted) in [
        (Method::POST, "serviceaccounts", object(json!({})), 201),
        (
            Method::POST,
            "services",
            object(json!({"type": "ExternalName", "externalName": "localhost"})),
            201,
        ),
        (Method::POST, "services/default:80/proxy/", json!({}), 503),
        (Method::POST, "pods", object(json!({"containers": [{"name": "c", "image": "i"}]})), 201),
        (Method::PATCH, "pods/default/status", status_with_ip("127.0.0.1"), 200),
        (Method::POST, "pods/default/proxy/", json!({}), 400),
        (Method::PATCH, "pods/default/status", status_with_ip(POD_IP), 200),
    ] {
        let (code, status) = rest
            .request(method, &format!("{DEFAULT_NAMESPACE_PATH}/{path}"), body.to_string())
            .await?;
        ensure!(code == wanted, "{path}: {status}");
    }

    // Request an upgrade. The pod must see it without the client's credentials.
    let upgrade = "Connection: Upgrade\r\nUpgrade: chat\r\n\r\n";
    let mut client = servers.target(0, "http/1.1")?.dial().await?;
    client
        .write_all(
            format!(
                "GET {DEFAULT_NAMESPACE_PATH}/pods/default:80/proxy/chat?to=you HTTP/1.1\r\nHost: x\r\n{upgrade}"
            )
            .as_bytes(),
        )
        .await?;

    let (mut pod, _) = listener.accept().await?;
    let request_head = read_until(&mut pod, "\r\n\r\n").await?.to_lowercase();
    ensure!(request_head.starts_with("get /chat?to=you http/1.1"), "{request_head}");

    ensure!(
        request_head.contains("upgrade: chat") && !request_head.contains("authorization"),
        "{request_head}"
    );

    // After the upgrade, bytes flow in both directions.
    pod.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}who?").as_bytes()).await?;
    let response = read_until(&mut client, "who?").await?;
    ensure!(response.starts_with("HTTP/1.1 101 "), "{response}");
    client.write_all(b"me!").await?;
    ensure!(read_until(&mut pod, "me!").await? == "me!");

    Ok(())
}

/// Reads until the text ends with `end`.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> anyhow::Result<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(char::from(stream.read_u8().await?));
    }
    Ok(text)
}
