//! Specs of pods as they were sent lately, byte for byte.
//!
//! Whoever makes pods of a template sends the same spec again and again. Reading it, its defaults and the record of who owns its
//! fields depend on nothing but these bytes, and are done once. Admission and all checks still see each pod; what comes of them is
//! [`super::specs`]' to remember.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use api::catalog::Resource;
use api::object::Value;
use api::patch::apply::{Writer, track_update};
use parking_lot::Mutex;

use super::decode;
use super::specs::SPECS_MAX;
use crate::request::{Body, FieldValidation, Format, Warnings};

/// Larger bodies are read each time.
const BODY_BYTES_MAX: usize = 32 << 10;
/// The spec in a record of fields.
const OWNED: &str = "f:spec";

/// The latest specs.
#[derive(Debug, Default)]
pub(crate) struct Templates(Mutex<VecDeque<Arc<Sent>>>);

#[derive(Debug)]
struct Sent {
    text: Box<[u8]>,
    /// Made when it comes a second time; `None` if there is anything to say against it.
    template: OnceLock<Option<Arc<Template>>>,
}

/// What is made of a spec before anybody else looks at it.
#[derive(Debug)]
pub(crate) struct Template {
    /// With its defaults. A tree: text would pass for checked.
    spec: Value,
    /// The fields that its sender owns.
    owned: Value,
}

impl Templates {
    /// A pod that has a known spec, without that; and the template to [fill](Template::fill) it from. `None` for all else, and
    /// wherever the client is to be told something: that is said of the body as it came.
    pub(crate) fn read(&self, resource: &Resource, body: &Body) -> Option<(Value, Arc<Template>)> {
        let Body { bytes, format } = body;
        let is_pod = resource.storage_prefix == "pods" && *format == Format::Json;
        if !is_pod || bytes.len() > BODY_BYTES_MAX {
            return None;
        }
        let (_, at) = api::codec::text::members(bytes).find(|(name, _)| *name == b"spec")?;
        let sent = self.again(&bytes[at.clone()])?;
        let template = sent.template.get_or_init(|| Template::of(resource, &sent.text)).clone()?;
        let rest = flawless(resource, &[&bytes[..at.start], b"{}", &bytes[at.end..]])?;
        // A record that is sent along is merged with ours, field by field.
        (!rest["metadata"].has("managedFields")).then_some((rest, template))
    }

    /// The spec of this text if it came before; from now on it has.
    fn again(&self, text: &[u8]) -> Option<Arc<Sent>> {
        let mut latest = self.0.lock();
        let known = latest.iter().find(|sent| *sent.text == *text).cloned();
        if known.is_none() {
            latest.truncate(SPECS_MAX - 1);
            latest.push_front(Arc::new(Sent { text: text.into(), template: OnceLock::new() }));
        }
        known
    }
}

impl Template {
    fn of(resource: &Resource, spec: &[u8]) -> Option<Arc<Self>> {
        let mut pod = flawless(resource, &[b"{\"spec\":", spec, b"}"])?;
        api::defaults::apply(&mut pod, resource);
        let writer = Writer { manager: "", subresource: "", now: jiff::Timestamp::UNIX_EPOCH };
        track_update(None, &mut pod, resource, writer);
        let mut owned = record(&mut pod)?.get(OWNED)?.clone();
        owned.close();
        Some(Arc::new(Self { spec: pod.remove_at(&["spec"])?, owned }))
    }

    /// Gives the spec to a pod whose defaults and record were made with an empty one.
    pub(crate) fn fill(&self, pod: &mut Value) {
        pod.set("spec", self.spec.clone());
        if let Some(record) = record(pod) {
            record.set_checked(OWNED, self.owned.clone());
        }
    }
}

/// The fields that the first writer of a pod owns. There are always some: the defaults of its spec.
fn record(pod: &mut Value) -> Option<&mut Value> {
    pod.at_mut(&["metadata", "managedFields"])?.items_mut().first_mut()?.get_mut("fieldsV1")
}

/// The pod that these pieces of JSON are together, if it is read without an error or a warning.
fn flawless(resource: &Resource, pieces: &[&[u8]]) -> Option<Value> {
    let body = Body { bytes: pieces.concat().into(), format: Format::Json };
    let warnings = Warnings::default();
    let pod = decode::object(&body, resource, FieldValidation::Warn, &warnings).ok()?;
    warnings.all().is_empty().then_some(pod)
}

#[cfg(test)]
mod tests {
    use api::catalog::Catalog;

    use super::*;

    const SPEC: &str = r#"{"hostNetwork":true, "volumes":[],"nodeSelector":{"a\"b":"}"},
        "containers":[{"name":"c","ports":[{"containerPort":80}],"resources":{"limits":{"cpu":0.5}}}]}"#;
    /// Items of one name have their record made in another way.
    const TWICE: &str = r#"{"containers":[{"name":"c","env":[{"name":"A"},{"name":"A"}]}]}"#;

    /// What admission gets of a body when it is read whole, and when it comes again and a template serves.
    fn twice(text: &str) -> (Option<String>, Option<String>) {
        let catalog = Catalog::builtin();
        let pods = catalog.find("", "v1", "pods").unwrap();
        let body = Body { bytes: text.to_owned().into(), format: Format::Json };
        let recorded = |mut pod: Value| {
            api::defaults::apply(&mut pod, pods);
            let writer = Writer { manager: "m", subresource: "", now: jiff::Timestamp::MAX };
            track_update(None, &mut pod, pods, writer);
            pod
        };
        let whole = decode::object(&body, pods, FieldValidation::Ignore, &Warnings::default());
        let templates = Templates::default();
        assert!(templates.read(pods, &body).is_none(), "nothing is made of what comes once");
        let filled = templates.read(pods, &body).map(|(pod, template)| {
            let mut pod = recorded(pod);
            template.fill(&mut pod);
            assert!(pod["spec"].as_unread().is_none());
            pod.to_string()
        });
        (whole.ok().map(|pod| recorded(pod).to_string()), filled)
    }

    #[test]
    fn a_pod_of_a_template_is_the_one_that_was_sent() {
        for spec in [SPEC, TWICE, "{}", "null"] {
            for around in [
                r#"{"spec":@}"#,
                r#"{"metadata":{"name":"\"spec\":{}","labels":{"spec":"b"}}, "spec" : @ ,"status":{"podIP":"::1"}}"#,
                r#"{"kind":"Pod","spec":@,"metadata":{"finalizers":["a/b","a/b"]}}"#,
            ] {
                let (whole, filled) = twice(&around.replace('@', spec));
                assert_eq!(filled, Some(whole.unwrap()), "{around} with {spec}");
            }
        }
    }

    #[test]
    fn whatever_needs_a_word_or_a_merge_is_read_as_it_came() {
        for text in [
            r#"{"spec":@,"spec":{}}"#,
            r#"{"sp\u0065c":{},"spec":@}"#,
            r#"{"spec":@,"unknown":1}"#,
            r#"{"spec":{"unknown":1}}"#,
            r#"{"spec":{"containers":7}}"#,
            r#"{"spec":@,"kind":"Service"}"#,
            r#"{"spec":@,"metadata":{"ownerReferences":[{"uid":"u"},{"uid":"u"}]}}"#,
            r#"{"spec":@,"metadata":{"managedFields":[{"manager":"other"}]}}"#,
            r#"{"spec":@"#,
            r#""spec":@}"#,
            r#"{"spec":{"a":[}]}"#,
        ] {
            assert_eq!(twice(&text.replace('@', SPEC)).1, None, "{text}");
        }
    }
}
