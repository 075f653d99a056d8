//! Parses the `extenders` section of a `KubeSchedulerConfiguration` and loads the extenders' TLS
//! certificates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{FieldErrors, Value, names};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::net::tls::{ClientIdentity, ClientTls};

use crate::extender::Extender;
use crate::framework::profile::is_extended_resource;

const DEFAULT_EXTENDER_TIMEOUT: Duration = Duration::from_secs(5);

/// The `extenders` section of a KubeSchedulerConfiguration.
pub(super) struct ParsedExtenders {
    pub(super) extenders: Vec<Extender>,
    /// The managed resources marked `ignoredByScheduler`, which NodeResourcesFit must skip.
    pub(super) ignored: Vec<String>,
}

/// Parses the `extenders` list, and adds its validation errors to `errs`.
pub(super) fn parse_extenders(list: &Value, errs: &mut FieldErrors) -> ParsedExtenders {
    let mut extenders = Vec::new();
    let mut ignored = Vec::new();
    let mut managed = BTreeSet::new();

    for (i, raw) in list.items().iter().enumerate() {
        let path = format!("extenders[{i}]");
        let text = |key: &str| raw[key].text().to_owned();
        for (j, resource) in raw["managedResources"].items().iter().enumerate() {
            let path = format!("{path}.managedResources[{j}].name");
            let name = resource["name"].text();
            for problem in names::validate_qualified_name(name) {
                errs.invalid(&path, name, problem);
            }
            if !is_extended_resource(name) {
                errs.invalid(&path, name, "is an invalid extended resource name");
            }
            if !managed.insert(name.to_owned()) {
                errs.invalid(&path, name, "duplicate extender managed resource name");
            }

            if resource["ignoredByScheduler"].as_bool() == Some(true) {
                ignored.push(name.to_owned());
            }
        }

        let resources = raw["managedResources"].items().iter();
        let extender = Extender {
            url_prefix: text("urlPrefix"),
            filter_verb: text("filterVerb"),
            prioritize_verb: text("prioritizeVerb"),
            preempt_verb: text("preemptVerb"),
            bind_verb: text("bindVerb"),
            weight: raw["weight"].as_int().unwrap_or(0),
            tls: load_tls(&path, raw, errs),
            timeout: parse_timeout(&format!("{path}.httpTimeout"), &raw["httpTimeout"], errs),
            node_cache_capable: raw["nodeCacheCapable"].as_bool() == Some(true),
            managed_resources: resources.map(|r| r["name"].text().to_owned()).collect(),
            ignorable: raw["ignorable"].as_bool() == Some(true),
        };

        if !extender.prioritize_verb.is_empty() && extender.weight <= 0 {
            let text = "must have a positive weight applied to it";
            errs.invalid(format!("{path}.weight"), extender.weight, text);
        }

        if !extender.url_prefix.starts_with("http://")
            && !extender.url_prefix.starts_with("https://")
        {
            errs.invalid(
                format!("{path}.urlPrefix"),
                &extender.url_prefix,
                "must be an http or https URL",
            );
        }

        extenders.push(extender);
    }

    let binders = extenders.iter().filter(|extender| !extender.bind_verb.is_empty()).count();
    if binders > 1 {
        let message = format!("found {binders} extenders implementing bind");
        errs.invalid("extenders", message, "only one extender can implement bind");
    }

    ParsedExtenders { extenders, ignored }
}

fn parse_timeout(path: &str, value: &Value, errs: &mut FieldErrors) -> Duration {
    if value.text().is_empty() {
        return DEFAULT_EXTENDER_TIMEOUT;
    }

    let parsed = value.text().parse::<jiff::SignedDuration>().ok();
    match parsed.and_then(|duration| Duration::try_from(duration).ok()) {
        // As upstream, a zero timeout selects the default.
        Some(Duration::ZERO) => DEFAULT_EXTENDER_TIMEOUT,
        Some(duration) => duration,
        None => {
            errs.invalid(path, value.clone(), "must be a duration such as 5s");
            DEFAULT_EXTENDER_TIMEOUT
        }
    }
}

/// Loads the TLS settings of an extender with an `https` URL. Certificate verification cannot be
/// disabled.
fn load_tls(path: &str, raw: &Value, errs: &mut FieldErrors) -> Option<Arc<ClientTls>> {
    if !raw["urlPrefix"].text().starts_with("https://") {
        return None;
    }

    let path = format!("{path}.tlsConfig");
    let tls = &raw["tlsConfig"];
    if tls["insecure"].as_bool() == Some(true) {
        errs.forbidden(format!("{path}.insecure"), "certificate verification cannot be disabled");
    }

    let mut pem = |kind: &str| {
        let field = |suffix: &str| tls[format!("{kind}{suffix}").as_str()].text();
        let data = field("Data");
        let file = field("File");

        if !data.is_empty() {
            let decoded =
                STANDARD.decode(data).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            return decoded.unwrap_or_else(|| {
                errs.invalid(format!("{path}.{kind}Data"), data, "must be base64-encoded PEM");
                String::new()
            });
        }

        if file.is_empty() {
            return String::new();
        }

        std::fs::read_to_string(file).unwrap_or_else(|error| {
            errs.invalid(format!("{path}.{kind}File"), file, error.to_string());
            String::new()
        })
    };

    let ca = pem("ca");
    let cert = pem("cert");
    let key = pem("key");

    if ca.is_empty() {
        errs.required(
            format!("{path}.caFile"),
            "a CA certificate is required for an https extender",
        );
    }

    let identity = (!cert.is_empty()).then_some(ClientIdentity { cert, key });
    let server_name = Some(tls["serverName"].text().to_owned()).filter(|name| !name.is_empty());
    Some(Arc::new(ClientTls { ca, identity, server_name }))
}
