//! Parses and validates a `KubeSchedulerConfiguration` (kubescheduler.config.k8s.io/v1) with
//! kube-scheduler's defaults and plugin precedence rules. Errors name the field path. The only I/O
//! is reading extender certificates.
//!
//! Process-level fields (`clientConnection`, `leaderElection`, `parallelism`, profiling) are
//! validated but ignored, because the daemon has its own settings for them.
//!
//! Upstream: `pkg/scheduler/apis/config`.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::codec::yaml;
use apimachinery::{FieldErrors, Value};

use crate::config::decode::{ConfigError, decode_typed};
use crate::config::known_plugins::{PLUGINS, PluginDescriptor, descriptor, find_plugin};
use crate::config::plugin_args;
use crate::extender::Extender;
use crate::framework::plugin_names::{Plugin, SCORE_PLUGINS};
use crate::framework::profile::{Profile, Profiles};
use crate::queue::Backoff;

mod extenders;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";

/// A validated `KubeSchedulerConfiguration`.
#[derive(Debug, Clone, Default)]
pub struct SchedulerConfiguration {
    /// The scheduling profiles, by scheduler name.
    pub profiles: Profiles,
    /// The backoff between scheduling attempts for a pod.
    pub backoff: Backoff,
    /// The scheduler extenders.
    pub extenders: Arc<[Extender]>,
}

/// Each extension point with the name of its upstream plugin interface, for error messages.
const EXTENSION_POINTS: [(&str, &str); 13] = [
    ("preEnqueue", "PreEnqueuePlugin"),
    ("queueSort", "QueueSortPlugin"),
    ("preFilter", "PreFilterPlugin"),
    ("filter", "FilterPlugin"),
    ("postFilter", "PostFilterPlugin"),
    ("preScore", "PreScorePlugin"),
    ("score", "ScorePlugin"),
    ("reserve", "ReservePlugin"),
    ("permit", "PermitPlugin"),
    ("preBind", "PreBindPlugin"),
    ("bind", "BindPlugin"),
    ("postBind", "PostBindPlugin"),
    ("multiPoint", "Plugin"),
];

impl SchedulerConfiguration {
    /// Parses a configuration in YAML or JSON.
    ///
    /// # Errors
    ///
    /// Returns every validation error, each with its field path.
    pub fn parse(text: &[u8]) -> Result<Self, ConfigError> {
        let decoded = yaml::parse(text).map_err(|e| ConfigError(vec![e.message()]))?;
        if !decoded.strict_errors.is_empty() {
            return Err(ConfigError(decoded.strict_errors));
        }

        let version = &decoded.value["apiVersion"];
        let kind = &decoded.value["kind"];
        if (version.text(), kind.text()) != (API_VERSION, KIND) {
            let problem = format!("no kind {kind} is registered for version {version}");
            return Err(ConfigError(vec![format!("{problem}: expected {API_VERSION} {KIND}")]));
        }

        let value = decode_typed(decoded.value, KIND)?;
        let mut errs = FieldErrors::new();
        let mut profiles = parse_profiles(&value, &mut errs);
        let backoff = parse_backoff(&value, &mut errs);

        if value["parallelism"].as_int().is_some_and(|n| n <= 0) {
            let text = "should be an integer value greater than zero";
            errs.invalid("parallelism", value["parallelism"].clone(), text);
        }

        let extenders::ParsedExtenders { extenders, ignored } =
            extenders::parse_extenders(&value["extenders"], &mut errs);
        for profile in &mut profiles {
            profile.fit.ignored.extend_from_slice(&ignored);
        }

        if errs.is_empty() {
            let profiles = Profiles::new(profiles);
            return Ok(Self { profiles, backoff, extenders: extenders.into() });
        }

        Err(ConfigError(errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect()))
    }
}

fn parse_backoff(value: &Value, errs: &mut FieldErrors) -> Backoff {
    let seconds = |name: &str| value[name].as_int().unwrap_or(0);
    let initial = seconds("podInitialBackoffSeconds");
    let max = seconds("podMaxBackoffSeconds");

    if initial <= 0 {
        errs.invalid("podInitialBackoffSeconds", initial, "must be greater than 0");
    }

    if max < initial {
        let text = "must be greater than or equal to PodInitialBackoffSeconds";
        errs.invalid("podMaxBackoffSeconds", max, text);
    }

    let duration = |seconds: i64| Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    Backoff { initial: duration(initial), max: duration(max) }
}

fn parse_percentage(path: &str, value: &Value, errs: &mut FieldErrors) -> Option<usize> {
    let percent = value.as_int()?;
    if !(0..=100).contains(&percent) {
        errs.invalid(path, percent, "not in valid range [0-100]");
    }
    usize::try_from(percent).ok()
}

fn parse_profiles(value: &Value, errs: &mut FieldErrors) -> Vec<Profile> {
    let global_percentage =
        parse_percentage("percentageOfNodesToScore", &value["percentageOfNodesToScore"], errs)
            .unwrap_or(0);

    // A file with no profiles gets the default profile.
    let default = [Value::object()];
    let list = value["profiles"].items();
    let list = if list.is_empty() { &default[..] } else { list };
    let mut profiles: Vec<Profile> = Vec::new();

    for (i, raw) in list.iter().enumerate() {
        let path = format!("profiles[{i}]");
        let mut profile =
            Profile { percentage_of_nodes_to_score: global_percentage, ..Profile::default() };

        match raw["schedulerName"].as_str() {
            // The scheduler name is optional if there is only one profile.
            None if list.len() == 1 => {}
            None | Some("") => errs.required(format!("{path}.schedulerName"), ""),
            Some(name) => name.clone_into(&mut profile.name),
        }

        if profiles.iter().any(|other| other.name == profile.name) {
            errs.duplicate(format!("{path}.schedulerName"), &profile.name);
        }

        if let Some(percent) = parse_percentage(
            &format!("{path}.percentageOfNodesToScore"),
            &raw["percentageOfNodesToScore"],
            errs,
        ) {
            profile.percentage_of_nodes_to_score = percent;
        }

        validate_plugins(&format!("{path}.plugins"), &raw["plugins"], errs);
        apply_plugin_lists(&mut profile, &format!("{path}.plugins"), &raw["plugins"], errs);
        plugin_args::parse_plugin_config(
            &mut profile,
            &format!("{path}.pluginConfig"),
            &raw["pluginConfig"],
            errs,
        );

        profiles.push(profile);
    }

    profiles
}

/// Checks that every listed plugin exists, is listed once, and implements the extension point where
/// it is enabled.
fn validate_plugins(path: &str, plugins: &Value, errs: &mut FieldErrors) {
    for (point, interface) in EXTENSION_POINTS {
        for list in ["enabled", "disabled"] {
            let entries = plugins[point][list].items();
            for (i, plugin) in entries.iter().enumerate() {
                let name = plugin["name"].text();
                let path = format!("{path}.{point}.{list}[{i}].name");
                if name == "*" && list == "disabled" {
                    continue;
                }

                match find_plugin(name) {
                    None => {
                        errs.invalid(path, name, format!("{interface} {name:?} does not exist"))
                    }
                    Some(registered) if !registered.implements(point) && list == "enabled" => {
                        let text = format!("plugin {name:?} does not extend {interface} plugin");
                        errs.invalid(path, name, text.replace("Plugin plugin", " plugin"));
                    }
                    Some(_) if entries[..i].iter().any(|other| other["name"].text() == name) => {
                        errs.duplicate(path, name);
                    }
                    Some(_) => {}
                }
            }
        }
    }
}

/// Plugins with their weights, in execution order.
type PluginList = Vec<(&'static PluginDescriptor, i64)>;

fn enabled_plugins(set: &Value) -> PluginList {
    let weight = |plugin: &Value| plugin["weight"].as_int().unwrap_or(0);
    let entries = set["enabled"].items().iter();
    entries
        .filter_map(|plugin| Some((find_plugin(plugin["name"].text())?, weight(plugin))))
        .collect()
}

fn is_disabled(set: &Value, name: &str) -> bool {
    let mut names = set["disabled"].items().iter().map(|plugin| plugin["name"].text());
    names.any(|disabled| disabled == name || disabled == "*")
}

fn contains(list: &PluginList, registered: &PluginDescriptor) -> bool {
    list.iter().any(|(other, _)| other.name == registered.name)
}

/// Returns the plugins of an extension point in execution order. The extension point's own list
/// takes precedence over `multiPoint`, which takes precedence over the defaults.
fn plugins_at_extension_point(point: &str, plugins: &Value) -> PluginList {
    let multi_point = &plugins["multiPoint"];
    let configured = enabled_plugins(multi_point);
    let defaults = PLUGINS.iter().filter(|registered| !is_disabled(multi_point, registered.name));

    let with_configured_weight = |registered: &'static PluginDescriptor| {
        let configured = configured.iter().find(|(other, _)| other.name == registered.name);
        configured.copied().unwrap_or((registered, registered.weight))
    };

    let mut from_multi_point: PluginList = defaults.map(with_configured_weight).collect();
    for (registered, weight) in configured {
        if !contains(&from_multi_point, registered) {
            from_multi_point.push((registered, weight));
        }
    }

    let set = &plugins[point];
    from_multi_point.retain(|(registered, _)| {
        registered.implements(point) && !is_disabled(set, registered.name)
    });

    // Plugins that override a `multiPoint` entry come first, then the other `multiPoint` plugins,
    // then the rest.
    let (mut ordered, appended): (PluginList, PluginList) = enabled_plugins(set)
        .into_iter()
        .partition(|(registered, _)| contains(&from_multi_point, registered));
    from_multi_point.retain(|(registered, _)| !contains(&ordered, registered));
    ordered.extend(from_multi_point);
    ordered.extend(appended);

    ordered
}

/// Sets the profile's filters, score weights and preemption from its plugin lists.
fn apply_plugin_lists(profile: &mut Profile, path: &str, plugins: &Value, errs: &mut FieldErrors) {
    let filter = |(registered, _): &(&PluginDescriptor, i64)| {
        Plugin::FILTERS.into_iter().find(|plugin| plugin.name() == registered.name)
    };
    profile.filters =
        plugins_at_extension_point("filter", plugins).iter().filter_map(filter).collect();

    let scores = plugins_at_extension_point("score", plugins);
    profile.weights = SCORE_PLUGINS.map(|scorer| {
        let entry = scores.iter().find(|(registered, _)| registered.name == scorer.plugin.name());
        entry.map_or(0, |(_, weight)| (*weight).max(1))
    });

    if !contains(
        &plugins_at_extension_point("postFilter", plugins),
        &descriptor("DefaultPreemption", "", 0),
    ) {
        profile.preemption = None;
    }

    let name = &profile.name;
    if plugins_at_extension_point("bind", plugins).is_empty() {
        let text =
            format!("at least one bind plugin is needed for profile with scheduler name {name:?}");
        errs.required(format!("{path}.bind"), text);
    }

    if plugins_at_extension_point("queueSort", plugins).is_empty() {
        let text =
            format!("no queue sort plugin is enabled for profile with scheduler name {name:?}");
        errs.required(format!("{path}.queueSort"), text);
    }
}

#[cfg(test)]
mod tests;
