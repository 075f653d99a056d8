//! Asks webhooks, which admission and the conversion of custom resources have in common: a review is posted, its answer read.

use std::time::Duration;

use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::net::http_client::Callee;
use daemon::net::tls::ClientTls;

use crate::egress::service_resolver;
use crate::storage::cacher::Cache;

/// Posts `review` to whom a `clientConfig` names, and returns the `response` of what comes back. `query` ends the URL.
///
/// # Errors
/// Says why there is no usable answer in time.
pub(crate) async fn ask(
    cache: &Cache,
    client: &Value,
    query: &str,
    review: &Value,
    timeout: Duration,
) -> Result<Value, String> {
    let tls = ClientTls { ca: authority(client)?, identity: None, server_name: None };
    let service = &client["service"];
    let (mut url, mut address) = (client["url"].text().to_owned(), None);
    if !service.is_null() {
        let (namespace, name) = (service["namespace"].text(), service["name"].text());
        let port = service["port"].as_int().unwrap_or(443);
        let path = service["path"].text().trim_start_matches('/');
        url = format!("https://{name}.{namespace}.svc:{port}/{path}");
        let found = service_resolver::address(cache, namespace, name, port);
        address = Some(found.map_err(|error| format!("Post \"{url}{query}\": {error}"))?);
    }
    url.push_str(query);
    let callee =
        Callee { url: &url, address: address.as_deref(), tls: Some(&tls), unproved: false };
    // Boxed, as all that is large and rare: or each request would carry room for it.
    let answer = Box::pin(callee.post(review.to_bytes(), timeout)).await;
    let (status, body) = answer.map_err(|error| format!("{error:#}"))?;
    let mut answer = match apimachinery::codec::json::parse(&body) {
        Ok(answer) if status.is_success() => answer,
        Ok(answer) if !answer["message"].text().is_empty() => {
            return Err(answer["message"].text().to_owned());
        }
        _ => return Err(format!("the webhook answered {status}")),
    };
    let response = answer.remove("response").filter(|response| response.as_object().is_some());
    let response = response.ok_or("the answer has no response")?;
    let (wanted, found) = (review["request"]["uid"].text(), response["uid"].text());
    if found != wanted && (review["apiVersion"].text().ends_with("/v1") || !found.is_empty()) {
        return Err(format!("expected response.uid={wanted:?}, got {found:?}"));
    }
    Ok(response)
}

/// The authority in a `caBundle`, as text; empty where there is none.
///
/// # Errors
/// When it is no text in base64.
pub(crate) fn authority(config: &Value) -> Result<String, String> {
    let bytes = STANDARD.decode(config["caBundle"].text()).map_err(|error| error.to_string());
    bytes.and_then(|bytes| String::from_utf8(bytes).map_err(|error| error.to_string()))
}

/// The newest version of a review that both sides know.
pub(crate) fn version(known: &Value) -> &'static str {
    if known.items().iter().any(|version| version.text() == "v1") { "v1" } else { "v1beta1" }
}
