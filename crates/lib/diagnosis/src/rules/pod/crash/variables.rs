//! Crashes that are caused by a variable that is missing, or has an unexpected value.

use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use crate::command;
use crate::finding::{Finding, Fix};
use crate::rules::missing;
use crate::rules::pod::context::ContainerContext;
use crate::rules::pod::environment::{Reference, Variable};
use crate::rules::pod::log::Line;
use crate::rules::pod::mistakes;
use crate::text;

const MISSING_WORDS: &str = "keyerror|not set|unset|unbound|undefined|not defined|missing|required|\
                             must be|is empty|not provided|not specified|placeholder|null or";

/// Words in capitals that are not variables.
const NOT_VARIABLES: [&str; 12] = [
    "ERROR", "ERR", "FATAL", "CRITICAL", "PANIC", "WARN", "WARNING", "INFO", "DEBUG", "UTC", "ENV",
    "GET",
];

/// Shorter values occur in a line by chance.
const MIN_QUOTED_BYTES: usize = 3;

/// Returns the names in a line that look like variables.
fn variable_names<'a>(line: &Line<'a>) -> impl Iterator<Item = &'a str> {
    let is_about_variables = line.has("variable|env |keyerror|not set|must be set|unbound");
    line.words().filter(move |word| {
        let is_uppercase = word.starts_with(|c: char| c.is_ascii_uppercase())
            && word.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
        let is_likely = word.contains('_') || (is_about_variables && word.len() > 2);
        is_uppercase && is_likely && !NOT_VARIABLES.contains(word) && !word.starts_with("ERR_")
    })
}

pub(super) fn missing(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let pod = container.pod;
    let environment = container.environment();
    if !line.has(MISSING_WORDS) || environment.is_partial {
        return None;
    }

    let is_empty = |variable: &Variable| variable.confidential_value.as_deref() == Some("");
    let wanted = variable_names(line).find(|name| environment.get(name).is_none_or(is_empty))?;
    if let Some(variable) = environment.skipped.iter().find(|variable| variable.name == wanted) {
        return mistakes::skipped_variable(container, variable);
    }

    let mut others = pod.containers().filter(|other| other.spec.name != container.spec.name);
    let (problem, fix) = if let Some(variable) = environment.get(wanted) {
        (format!("is empty in {}", variable.origin()), edit(container, variable, "Give it a value"))
    } else if let Some(variable) = environment.near_miss(wanted) {
        let prefix = variable.source.as_ref().and_then(|key| variable.name.strip_suffix(&key.name));
        let fix = match prefix
            .filter(|prefix| !prefix.is_empty() && variable.name.ends_with(wanted))
        {
            Some(prefix) => pod.owner.edit(format!("Remove the prefix {prefix} from envFrom")),
            None => {
                edit(container, variable, &format!("If that is a mistake, rename it to {wanted}"))
            }
        };
        (format!("is not set; it has {}, from {}", variable.name, variable.origin()), fix)
    } else if let Some(source) = environment.missing_sources.first() {
        let finding = missing::not_found(pod.cluster, source);
        let finding = finding.spec(format!("It is optional in envFrom, so {wanted} is left unset"));
        return Some(finding.fixes([missing::create(source)]));
    } else if let Some(other) = others.find(|other| other.environment().get(wanted).is_some()) {
        let problem = format!("is set only for the container {:?}", other.spec.name);
        (problem, pod.owner.edit("Set it for this container too"))
    } else if wanted.contains("_SERVICE_") {
        let problem = "Kubernetes sets only for a Service that is older than the pod, and only \
                       with enableServiceLinks";
        (problem.to_owned(), pod.owner.edit("Connect to the Service by its DNS name"))
    } else {
        let patch = json!({"env": [{"name": wanted, "value": "VALUE"}]});
        ("is not set".to_owned(), container.patch(format!("Set {wanted}"), patch))
    };

    let cause = format!("{container} needs the variable {wanted}, which {problem}.");
    let names = text::list(environment.effective().map(|variable| &variable.name));
    Some(pod.finding("VariableMissing", cause).spec(format!("Its variables: {names}")).fixes([fix]))
}

/// Returns the fix that opens the object with a variable's value.
fn edit(container: &ContainerContext, variable: &Variable, description: &str) -> Fix {
    match &variable.source {
        Some(key) => Fix::new(description, command::edit(&key.object)),
        None => container.pod.owner.edit(description),
    }
}

/// Points to the variable that an error names, or whose value it quotes.
pub(super) fn quoted(container: &ContainerContext, line: &Line) -> Option<Fix> {
    let is_quoted = |variable: &&Variable| {
        let value = variable.value().map(str::trim).filter(|value| value.len() >= MIN_QUOTED_BYTES);
        line.names(&variable.name) || value.is_some_and(|value| line.text.contains(value))
    };
    let variables = container.environment().effective().filter(is_quoted);
    let variable = variables
        .max_by_key(|variable| (line.names(&variable.name), variable.value().map(str::len)))?;

    let value = variable.value().map(|value| format!(" to {value:?}")).unwrap_or_default();
    let description = format!("Correct {}, which {} sets{value}", variable.name, variable.origin());
    Some(edit(container, variable, &description))
}

/// Kubernetes sets `NAME_PORT=tcp://ADDRESS:PORT` for each Service, where applications expect a
/// number.
pub(super) fn service_link(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let pod = container.pod;
    if !line.has("tcp://|_port")
        || line.has("connect")
        || pod.spec.enable_service_links == Some(false)
    {
        return None;
    }

    let services = pod.cluster.list::<Service>(pod.object.namespace())?;
    services.iter().find_map(|service| {
        let address: String = service.field(&["spec", "clusterIP"]);
        let variable = format!("{}_PORT", service.name().to_uppercase().replace('-', "_"));
        let is_named =
            line.has(&format!("tcp://{address}:")) || (line.names(&variable) && address != "None");
        if !is_named || container.environment().get(&variable).is_some() {
            return None;
        }

        let cause = format!(
            "{container} cannot parse {variable}, which Kubernetes sets to a URL because of {}.",
            service.reference
        );
        let patch = json!({"enableServiceLinks": false});
        let fix = pod.owner.patch("Turn enableServiceLinks off", &patch);
        Some(pod.finding("ServiceLinkConflict", cause).fixes([fix]))
    })
}

/// Finds a reference to a variable that has reached the application as it was written.
pub(super) fn unexpanded(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let pod = container.pod;
    let environment = container.environment();

    Reference::all(line.text).find_map(|Reference { text, opener, name }| {
        let has_it =
            |variable: &&Variable| variable.value().is_some_and(|value| value.contains(text));
        let variable = environment.effective().find(has_it);
        let is_argument = container.command_words().any(|word| word.contains(text))
            && mistakes::runs_shell(container) != Some(true);
        let file = container.files().into_values().find(|file| {
            file.confidential_content.contains(text) && !file.confidential_content.starts_with("#!")
        });

        let place = variable
            .map(|variable| variable.name.as_str())
            .or(is_argument.then_some("its arguments"));
        let (problem, fix) = match (variable.and_then(|variable| variable.source.clone()), place) {
            (Some(key), _) => (
                format!("from {key}, whose values Kubernetes does not expand"),
                "Compose the value in env instead".to_owned(),
            ),
            (None, None) => (
                format!("from {}, because Kubernetes does not expand files", file?.key),
                "Render the file in an init container, for example with envsubst".to_owned(),
            ),
            (None, Some(place)) if opener != "$(" => (
                format!("in {place}, because Kubernetes expands only $({name})"),
                format!("Write $({name}), and define {name} first"),
            ),
            (None, Some(_)) if environment.get(name).is_some() => {
                return mistakes::forward_reference(container);
            }
            (None, Some(place)) => (
                format!("in {place}, because its spec does not define {name}"),
                match environment.near_miss(name) {
                    Some(similar) => format!("Did you mean {}? If so, correct it", similar.name),
                    None => format!("Define {name} first"),
                },
            ),
        };

        let cause = format!("{container} gets the literal text {text} {problem}.");
        Some(pod.finding("VariableNotExpanded", cause).fixes([pod.owner.edit(fix)]))
    })
}

pub(super) fn rejected_credentials(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let is_about_a_login = line.has(
        "password|authenticat|access denied|unauthorized|wrongpass|credential|invalid token|\
         invalid api key|invalid header|login failed",
    );
    if !is_about_a_login || line.has(MISSING_WORDS) || line.has("no such file|permission denied") {
        return None;
    }

    mistakes::misencoded_secret(container).or_else(|| mistakes::misencoded_secret_file(container))
}
