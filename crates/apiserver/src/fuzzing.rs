//! Entry points for the fuzz targets. They exercise the parsers of untrusted input, and must not
//! panic on any input.

use bytes::Bytes;
use config_file::ConfigFile;
pub use stream_protocols::fuzzing::{spdy, websocket};
use stream_protocols::portforward;

use crate::admission::plugins::configuration::PluginConfigurations;
use crate::authentication::configuration::{CompiledConfiguration, ServerSettings};
use crate::authentication::jwt;
use crate::endpoints::filters::grpc_outline::CallOutline;
use crate::endpoints::negotiation;
use crate::endpoints::query::Query;
use crate::endpoints::request_info;
use crate::endpoints::rest::options;
use crate::registry::list;

/// Fuzzes request parsing. The input is three lines (path with query, `Accept`, `Content-Type`)
/// followed by the body.
pub fn request(data: &[u8]) {
    let mut lines = data.splitn(4, |byte| *byte == b'\n');
    let mut text = || std::str::from_utf8(lines.next().unwrap_or_default()).unwrap_or_default();
    let uri = text();
    let accept = text();
    let content_type = text();
    let body = Bytes::copy_from_slice(lines.next().unwrap_or_default());

    let _accepted = (
        negotiation::negotiate_response(Some(accept), false),
        negotiation::patch_type(Some(content_type)),
    );

    let Ok(request) = http::Request::builder().uri(uri).body(()) else { return };
    let parts = request.into_parts().0;
    let _target = request_info::parse(parts.uri.path());
    let query = Query::new(parts.uri.query().unwrap_or_default());
    let _write = options::write_options(&parts, &query, None);
    let _delete = options::delete_options(&query, body, Some(content_type));
    let _ports = portforward::parse_ports(&query.all("ports"));

    if let Ok(watch) = options::watch_options(&query) {
        let _validated = list::validate_list_options(&watch.list);
        let _token = list::ContinueToken::decode(&watch.list.continue_token);
        let _selected = (
            apimachinery::selector::LabelSelector::parse(&watch.list.labels),
            api::field_selector::FieldSelector::parse(&watch.list.fields),
        );
    }
}

/// Fuzzes the AuthenticationConfiguration parser. NUL bytes separate the file from a JWKS and a
/// token's claims, which its issuers then verify and map.
pub fn authentication_config(data: &[u8]) {
    let mut parts = data.splitn(3, |byte| *byte == 0);
    let mut next = || parts.next().unwrap_or_default();
    let file = config_file::ConfigFile::from_text("", "", String::from_utf8_lossy(next()));
    let keys = jwt::key_set::parse_key_set(next()).unwrap_or_default();
    let payload = next();

    let settings = ServerSettings { own_issuer: String::new(), anonymous: true };
    let Ok(config) = CompiledConfiguration::parse(&file, &settings) else { return };

    let encode =
        |bytes: &[u8]| base64::Engine::encode(&base64::prelude::BASE64_URL_SAFE_NO_PAD, bytes);
    let token = format!("{}.{}.AAAA", encode(br#"{"alg":"RS256"}"#), encode(payload));
    let header = jsonwebtoken::Header::new(jsonwebtoken::Algorithm::RS256);
    let claims = serde_json::from_slice(payload).unwrap_or_default();
    let _issuer = jwt::unverified_issuer(&token);

    for issuer in config.issuers {
        assert!(issuer.verify(&token, &header, &keys, jiff::Timestamp::UNIX_EPOCH).is_err());
        let _user = issuer.mapper.map(&claims);
    }
}

/// Fuzzes the AuthorizationConfiguration parser.
pub fn authorization_config(data: &[u8]) {
    let file = config_file::ConfigFile::from_text("", "", String::from_utf8_lossy(data));
    let _chain = crate::authorization::configuration::parse(&file);
}

/// Fuzzes the AdmissionConfiguration parser. A NUL byte separates the file from the contents of
/// every file that it names.
pub fn admission_config(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (main, referenced) = text.split_once('\0').unwrap_or((&text, ""));

    let read = |path: &str| Ok(ConfigFile::from_text("", path, referenced));
    let _plugins = PluginConfigurations::parse(&ConfigFile::from_text("", "", main), read);
}

/// Fuzzes the classification of gRPC calls. The input is a line with the method, followed by the
/// message.
pub fn grpc_outline(data: &[u8]) {
    let mut lines = data.splitn(2, |byte| *byte == b'\n');
    let method = String::from_utf8_lossy(lines.next().unwrap_or_default());
    let message = Bytes::copy_from_slice(lines.next().unwrap_or_default());

    let _outline = CallOutline::decode(&format!("/ironclad.api.v1.Objects/{method}"), message);
}

/// Fuzzes the audit policy, and the search for the line of an invalid field.
pub fn audit_policy(data: &[u8]) {
    let file = ConfigFile::from_text("fuzz", "fuzz", String::from_utf8_lossy(data));
    let _policy = crate::audit::Policy::parse(&file);
    let _error = file.invalid("rules[1].resources[0].group", "");
}

/// Fuzzes encryption at rest. The input is an `EncryptionConfiguration`, a zero byte and a stored
/// value.
pub fn encryption(data: &[u8]) {
    block_on(storage_format::encryption::fuzz(data));
}

fn block_on(task: impl Future<Output = ()>) {
    if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() {
        runtime.block_on(task);
    }
}
