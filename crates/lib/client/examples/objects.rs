//! Calls the API server over gRPC using only the generated stubs.
//!
//! Usage: `objects SERVER CA CERT KEY`, for example `objects https://127.0.0.1:6443 ca.crt
//! client.crt client.key`. See `docs/grpc.md` for details and `docs/examples/grpc/objects.py` for
//! the Python equivalent.

use anyhow::{Context as _, bail};
use daemon::net::tls::{ClientIdentity, ClientTls};
use serde_json::json;
use wire::apiserver::objects_client::ObjectsClient;
use wire::apiserver::patch_request::Type;
use wire::apiserver::{
    DeleteRequest, GetRequest, Key, ListRequest, Options, PatchRequest, Resource, WatchRequest,
    watch_event,
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [server, ca, cert, key] = args.as_slice() else {
        bail!("usage: objects SERVER CA CERT KEY");
    };
    daemon::net::tls::install_provider();
    let read = |path: &str| std::fs::read_to_string(path).with_context(|| path.to_owned());
    let identity = Some(ClientIdentity { cert: read(cert)?, key: read(key)? });
    let tls = ClientTls { ca: read(ca)?, identity, server_name: None };
    let mut objects = ObjectsClient::new(daemon::net::channel::connect(server, Some(&tls))?);

    // A list is streamed in chunks, all at the same revision.
    let request = ListRequest { key: Some(core_key("namespaces", "", "")), ..Default::default() };
    let mut chunks = objects.list(request).await?.into_inner();
    while let Some(chunk) = chunks.message().await? {
        for object in chunk.items {
            println!("namespace {}", object.name);
        }
    }

    // Server-side apply takes ownership of the given fields and creates the object if needed.
    let greeting = core_key("configmaps", "default", "greeting");
    let apply = |text: &str| {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"text": text}});
        PatchRequest {
            key: Some(greeting.clone()),
            r#type: Type::Apply.into(),
            body: object.to_string().into(),
            options: Some(Options { field_manager: "example".into(), ..Default::default() }),
            ..Default::default()
        }
    };
    let first = objects.patch(apply("hello")).await?.into_inner();
    println!("applied {}", config_map_text(&first.json)?);

    // A watch delivers the changes after the given revision.
    let watch = WatchRequest {
        key: Some(core_key("configmaps", "default", "")),
        field_selector: "metadata.name=greeting".into(),
        revision: first.revision,
        ..Default::default()
    };
    let mut events = objects.watch(watch).await?.into_inner();
    objects.patch(apply("good evening")).await?;
    objects.delete(DeleteRequest { key: Some(greeting.clone()), ..Default::default() }).await?;
    while let Some(event) = events.message().await? {
        let object = event.object.clone().context("watch event has no object")?;
        match event.r#type() {
            watch_event::Type::Bookmark => {}
            watch_event::Type::Deleted => {
                println!("deleted {}", object.name);
                break;
            }
            _ => println!("changed to {}", config_map_text(&object.json)?),
        }
    }

    // Errors carry the Kubernetes Status as JSON.
    let request = GetRequest { key: Some(greeting), ..Default::default() };
    let error =
        objects.get(request).await.err().context("the ConfigMap still exists after deletion")?;
    let status = error.metadata().get_bin("ironclad-status-bin").context("no status")?;
    let status: serde_json::Value = serde_json::from_slice(&status.to_bytes()?)?;
    let reason = status["reason"].as_str().context("no reason")?;
    println!("{} {reason}", grpc_code_name(error.code()));
    Ok(())
}

/// Returns the key of an object or collection in the core API group.
fn core_key(resource: &str, namespace: &str, name: &str) -> Key {
    let resource =
        Resource { version: "v1".into(), resource: resource.into(), ..Default::default() };
    Key { resource: Some(resource), namespace: namespace.into(), name: name.into() }
}

fn config_map_text(json: &[u8]) -> anyhow::Result<String> {
    let object: serde_json::Value = serde_json::from_slice(json)?;
    Ok(object["data"]["text"].as_str().context("no text")?.to_owned())
}

/// Returns the canonical name of a gRPC code, such as `NOT_FOUND`.
fn grpc_code_name(code: tonic::Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }

    name
}
