//! Reads the extenders of a configuration, and the certificates that they are reached with.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{FieldErrors, Value, names};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::net::tls::ClientTls;

use crate::extender::Extender;
use crate::framework::profile::extended;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The extenders, and the resources for which nodes are not refused since an extender looks after them.
pub(super) fn read(list: &Value, errs: &mut FieldErrors) -> (Vec<Extender>, Vec<String>) {
    let (mut extenders, mut ignored, mut managed) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (i, own) in list.items().iter().enumerate() {
        let at = format!("extenders[{i}]");
        let text = |key: &str| own[key].text().to_owned();
        for (j, resource) in own["managedResources"].items().iter().enumerate() {
            let (at, name) = (format!("{at}.managedResources[{j}].name"), resource["name"].text());
            for wrong in names::qualified(name) {
                errs.invalid(&at, name, wrong);
            }
            if !extended(name) {
                errs.invalid(&at, name, "is an invalid extended resource name");
            }
            if !managed.insert(name.to_owned()) {
                errs.invalid(&at, name, "duplicate extender managed resource name");
            }
            if resource["ignoredByScheduler"].as_bool() == Some(true) {
                ignored.push(name.to_owned());
            }
        }
        let resources = own["managedResources"].items().iter();
        let extender = Extender {
            url: text("urlPrefix"),
            filter: text("filterVerb"),
            prioritize: text("prioritizeVerb"),
            preempt: text("preemptVerb"),
            bind: text("bindVerb"),
            weight: own["weight"].as_int().unwrap_or(0),
            tls: tls(&at, own, errs),
            timeout: timeout(&format!("{at}.httpTimeout"), &own["httpTimeout"], errs),
            knows_nodes: own["nodeCacheCapable"].as_bool() == Some(true),
            resources: resources.map(|r| r["name"].text().to_owned()).collect(),
            ignorable: own["ignorable"].as_bool() == Some(true),
        };
        if !extender.prioritize.is_empty() && extender.weight <= 0 {
            let text = "must have a positive weight applied to it";
            errs.invalid(format!("{at}.weight"), extender.weight, text);
        }
        if !extender.url.starts_with("http://") && !extender.url.starts_with("https://") {
            errs.invalid(format!("{at}.urlPrefix"), &extender.url, "must be an http or https URL");
        }
        extenders.push(extender);
    }
    let binders = extenders.iter().filter(|extender| !extender.bind.is_empty()).count();
    if binders > 1 {
        let found = format!("found {binders} extenders implementing bind");
        errs.invalid("extenders", found, "only one extender can implement bind");
    }
    (extenders, ignored)
}

fn timeout(at: &str, value: &Value, errs: &mut FieldErrors) -> Duration {
    if value.text().is_empty() {
        return TIMEOUT;
    }
    let read = value.text().parse::<jiff::SignedDuration>().ok();
    match read.and_then(|duration| Duration::try_from(duration).ok()) {
        // Nothing is waited for as long as that: upstream's default.
        Some(Duration::ZERO) => TIMEOUT,
        Some(duration) => duration,
        None => {
            errs.invalid(at, value.clone(), "is no duration such as 5s");
            TIMEOUT
        }
    }
}

/// How an extender with an `https` URL is reached. Its certificate is always checked.
fn tls(at: &str, own: &Value, errs: &mut FieldErrors) -> Option<Arc<ClientTls>> {
    if !own["urlPrefix"].text().starts_with("https://") {
        return None;
    }
    let (at, tls) = (format!("{at}.tlsConfig"), &own["tlsConfig"]);
    if tls["insecure"].as_bool() == Some(true) {
        errs.forbidden(format!("{at}.insecure"), "certificates are always checked");
    }
    let mut pem = |kind: &str| {
        let part = |what: &str| tls[format!("{kind}{what}").as_str()].text();
        let (data, file) = (part("Data"), part("File"));
        if !data.is_empty() {
            let read = STANDARD.decode(data).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            return read.unwrap_or_else(|| {
                errs.invalid(format!("{at}.{kind}Data"), data, "is no PEM text in base64");
                String::new()
            });
        }
        if file.is_empty() {
            return String::new();
        }
        std::fs::read_to_string(file).unwrap_or_else(|error| {
            errs.invalid(format!("{at}.{kind}File"), file, error.to_string());
            String::new()
        })
    };
    let (ca, cert, key) = (pem("ca"), pem("cert"), pem("key"));
    if ca.is_empty() {
        errs.required(
            format!("{at}.caFile"),
            "https needs the authority of the extender's certificate",
        );
    }
    let identity = (!cert.is_empty()).then_some((cert, key));
    let server_name = Some(tls["serverName"].text().to_owned()).filter(|name| !name.is_empty());
    Some(Arc::new(ClientTls { ca, identity, server_name }))
}
