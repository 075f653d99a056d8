//! Reads a `KubeSchedulerConfiguration` (kubescheduler.config.k8s.io/v1) as kube-scheduler does: the same defaults, the
//! same rules of which plugin list goes before which, and errors that name the place. Pure, but for
//! the certificates of extenders, which are read from their files.
//!
//! What belongs to the process there (`clientConnection`, `leaderElection`, `parallelism`, profiling) is checked for its
//! form and has no effect: our daemons have their own settings for it.

use std::sync::Arc;
use std::time::Duration;

use api::defaults;
use apimachinery::codec::yaml;
use apimachinery::{FieldErrors, Value, schema};

use crate::config::plugin_args;
use crate::extender::Extender;
use crate::framework::profile::{Profile, Profiles};
use crate::plugins::Plugin;
use crate::plugins::scores::SCORERS;
use crate::queue::Backoff;

mod extenders;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
/// The types of the file among the schema tables.
pub(crate) const PACKAGE: &str = "io.k8s.kube-scheduler.config.v1";

/// What the file chooses.
#[derive(Debug, Clone, Default)]
pub struct Configuration {
    /// How pods are placed, by the scheduler's name.
    pub profiles: Profiles,
    /// When pods are tried again.
    pub backoff: Backoff,
    /// Whom else pods are placed by.
    pub extenders: Arc<[Extender]>,
}

/// All that is wrong with a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct Unusable(pub Vec<String>);

/// A plugin, the extension points where it takes part, and its weight in the default profile.
pub(crate) struct Known {
    name: &'static str,
    points: &'static str,
    weight: i64,
}

const fn known(name: &'static str, points: &'static str, weight: i64) -> Known {
    Known { name, points, weight }
}

const ALL: &str = "preFilter filter preScore score";

/// In the order of upstream's default profile.
const PLUGINS: &[Known] = &[
    known("SchedulingGates", "preEnqueue", 0),
    known("PrioritySort", "queueSort", 0),
    known("NodeUnschedulable", "preFilter filter", 0),
    known("NodeName", "preFilter filter", 0),
    known("TaintToleration", ALL, 3),
    known("NodeAffinity", ALL, 2),
    known("NodePorts", "preFilter filter", 0),
    known("NodeResourcesFit", ALL, 1),
    known("VolumeRestrictions", "preFilter filter", 0),
    known("NodeVolumeLimits", "preFilter filter", 0),
    known("VolumeBinding", "preFilter filter preScore score reserve preBind", 0),
    known("VolumeZone", "preFilter filter", 0),
    known("PodTopologySpread", ALL, 2),
    known("InterPodAffinity", ALL, 2),
    known("DynamicResources", "preEnqueue preFilter filter postFilter score reserve preBind", 2),
    known("DefaultPreemption", "preEnqueue postFilter", 0),
    known("NodeResourcesBalancedAllocation", "preScore score", 1),
    known("ImageLocality", "score", 1),
    known("DefaultBinder", "bind", 0),
    known("NodeDeclaredFeatures", "preFilter filter", 0),
];

/// Each extension point, and what upstream calls a plugin of it.
const POINTS: [(&str, &str); 13] = [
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

pub(crate) fn find(name: &str) -> Option<&'static Known> {
    PLUGINS.iter().find(|known| known.name == name)
}

impl Known {
    fn takes_part(&self, point: &str) -> bool {
        point == "multiPoint" || self.points.split(' ').any(|own| own == point)
    }
}

/// Reads `value` as the type with this name, with its defaults; what it has too much is said.
pub(crate) fn typed(value: Value, name: &str) -> Result<Value, Unusable> {
    let ty = schema::find(&format!("{PACKAGE}.{name}"));
    let ty = ty.ok_or_else(|| Unusable(vec![format!("there is no type {name}")]))?;
    let decoded =
        apimachinery::codec::conform(value, ty).map_err(|e| Unusable(vec![e.message()]))?;
    if !decoded.strict.is_empty() {
        let complaints = decoded.strict.join(", ");
        return Err(Unusable(vec![format!("strict decoding error: {complaints}")]));
    }
    let mut value = decoded.value;
    defaults::canonicalize(&mut value, ty);
    Ok(value)
}

impl Configuration {
    /// Reads a file in YAML or JSON.
    ///
    /// # Errors
    /// All that is wrong with it, each with its place.
    pub fn parse(text: &[u8]) -> Result<Self, Unusable> {
        let decoded = yaml::parse(text).map_err(|e| Unusable(vec![e.message()]))?;
        if !decoded.strict.is_empty() {
            return Err(Unusable(decoded.strict));
        }
        let (version, kind) = (&decoded.value["apiVersion"], &decoded.value["kind"]);
        if (version.text(), kind.text()) != (API_VERSION, KIND) {
            let found = format!("no kind {kind} is registered for version {version}");
            return Err(Unusable(vec![format!("{found}: {API_VERSION} {KIND} is wanted")]));
        }
        let value = typed(decoded.value, KIND)?;
        let mut errs = FieldErrors::new();
        let mut profiles = profiles(&value, &mut errs);
        let backoff = backoff(&value, &mut errs);
        if value["parallelism"].as_int().is_some_and(|n| n <= 0) {
            let text = "should be an integer value greater than zero";
            errs.invalid("parallelism", value["parallelism"].clone(), text);
        }
        let (extenders, ignored) = extenders::read(&value["extenders"], &mut errs);
        for profile in &mut profiles {
            profile.fit.ignored.extend_from_slice(&ignored);
        }
        if errs.is_empty() {
            let profiles = Profiles::new(profiles);
            return Ok(Self { profiles, backoff, extenders: extenders.into() });
        }
        Err(Unusable(errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect()))
    }
}

fn backoff(value: &Value, errs: &mut FieldErrors) -> Backoff {
    let seconds = |name: &str| value[name].as_int().unwrap_or(0);
    let (first, most) = (seconds("podInitialBackoffSeconds"), seconds("podMaxBackoffSeconds"));
    if first <= 0 {
        errs.invalid("podInitialBackoffSeconds", first, "must be greater than 0");
    }
    if most < first {
        let text = "must be greater than or equal to PodInitialBackoffSeconds";
        errs.invalid("podMaxBackoffSeconds", most, text);
    }
    let duration = |seconds: i64| Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    Backoff { first: duration(first), most: duration(most) }
}

fn percent(at: &str, value: &Value, errs: &mut FieldErrors) -> Option<usize> {
    let percent = value.as_int()?;
    if !(0..=100).contains(&percent) {
        errs.invalid(at, percent, "not in valid range [0-100]");
    }
    usize::try_from(percent).ok()
}

fn profiles(value: &Value, errs: &mut FieldErrors) -> Vec<Profile> {
    let common =
        percent("percentageOfNodesToScore", &value["percentageOfNodesToScore"], errs).unwrap_or(0);
    // Without any there is upstream's own.
    let default = [Value::object()];
    let list = value["profiles"].items();
    let list = if list.is_empty() { &default[..] } else { list };
    let mut profiles: Vec<Profile> = Vec::new();
    for (i, own) in list.iter().enumerate() {
        let at = format!("profiles[{i}]");
        let mut profile = Profile { enough_percent: common, ..Profile::default() };
        match own["schedulerName"].as_str() {
            // One alone may go without a name.
            None if list.len() == 1 => {}
            None | Some("") => errs.required(format!("{at}.schedulerName"), ""),
            Some(name) => name.clone_into(&mut profile.name),
        }
        if profiles.iter().any(|other| other.name == profile.name) {
            errs.duplicate(format!("{at}.schedulerName"), &profile.name);
        }
        if let Some(percent) = percent(
            &format!("{at}.percentageOfNodesToScore"),
            &own["percentageOfNodesToScore"],
            errs,
        ) {
            profile.enough_percent = percent;
        }
        check_plugins(&format!("{at}.plugins"), &own["plugins"], errs);
        choose(&mut profile, &format!("{at}.plugins"), &own["plugins"], errs);
        plugin_args::read(&mut profile, &format!("{at}.pluginConfig"), &own["pluginConfig"], errs);
        profiles.push(profile);
    }
    profiles
}

/// Every plugin that is named has to be known, and to take part where it is named.
fn check_plugins(at: &str, plugins: &Value, errs: &mut FieldErrors) {
    for (point, called) in POINTS {
        for list in ["enabled", "disabled"] {
            let own = plugins[point][list].items();
            for (i, plugin) in own.iter().enumerate() {
                let (name, at) = (plugin["name"].text(), format!("{at}.{point}.{list}[{i}].name"));
                if name == "*" && list == "disabled" {
                    continue;
                }
                match find(name) {
                    None => errs.invalid(at, name, format!("{called} {name:?} does not exist")),
                    Some(known) if !known.takes_part(point) && list == "enabled" => {
                        let text = format!("plugin {name:?} does not extend {called} plugin");
                        errs.invalid(at, name, text.replace("Plugin plugin", " plugin"));
                    }
                    Some(_) if own[..i].iter().any(|other| other["name"].text() == name) => {
                        errs.duplicate(at, name);
                    }
                    Some(_) => {}
                }
            }
        }
    }
}

type Chosen = Vec<(&'static Known, i64)>;

fn enabled(set: &Value) -> Chosen {
    let weight = |plugin: &Value| plugin["weight"].as_int().unwrap_or(0);
    let own = set["enabled"].items().iter();
    own.filter_map(|plugin| Some((find(plugin["name"].text())?, weight(plugin)))).collect()
}

fn disabled(set: &Value, name: &str) -> bool {
    let mut own = set["disabled"].items().iter().map(|plugin| plugin["name"].text());
    own.any(|disabled| disabled == name || disabled == "*")
}

fn contains(list: &Chosen, known: &Known) -> bool {
    list.iter().any(|(other, _)| other.name == known.name)
}

/// The plugins of an extension point, in the order in which they run. A plugin that is named there goes before what
/// `multiPoint` says, and that before the defaults.
fn at_point(point: &str, plugins: &Value) -> Chosen {
    let multi = &plugins["multiPoint"];
    let own = enabled(multi);
    let defaults = PLUGINS.iter().filter(|known| !disabled(multi, known.name));
    let replaced = |known: &'static Known| {
        let own = own.iter().find(|(other, _)| other.name == known.name);
        own.copied().unwrap_or((known, known.weight))
    };
    let mut everywhere: Chosen = defaults.map(replaced).collect();
    for (known, weight) in own {
        if !contains(&everywhere, known) {
            everywhere.push((known, weight));
        }
    }
    let set = &plugins[point];
    everywhere.retain(|(known, _)| known.takes_part(point) && !disabled(set, known.name));
    let (mut first, last): (Chosen, Chosen) =
        enabled(set).into_iter().partition(|(known, _)| contains(&everywhere, known));
    everywhere.retain(|(known, _)| !contains(&first, known));
    first.extend(everywhere);
    first.extend(last);
    first
}

/// What a profile's lists of plugins mean for us.
fn choose(profile: &mut Profile, at: &str, plugins: &Value, errs: &mut FieldErrors) {
    let filter = |(known, _): &(&Known, i64)| {
        Plugin::FILTERS.into_iter().find(|plugin| plugin.name() == known.name)
    };
    profile.filters = at_point("filter", plugins).iter().filter_map(filter).collect();
    let scores = at_point("score", plugins);
    profile.weights = SCORERS.map(|scorer| {
        let own = scores.iter().find(|(known, _)| known.name == scorer.name);
        own.map_or(0, |(_, weight)| (*weight).max(1))
    });
    if !contains(&at_point("postFilter", plugins), &known("DefaultPreemption", "", 0)) {
        profile.preemption = None;
    }
    let name = &profile.name;
    if at_point("bind", plugins).is_empty() {
        let text =
            format!("at least one bind plugin is needed for profile with scheduler name {name:?}");
        errs.required(format!("{at}.bind"), text);
    }
    if at_point("queueSort", plugins).is_empty() {
        let text =
            format!("no queue sort plugin is enabled for profile with scheduler name {name:?}");
        errs.required(format!("{at}.queueSort"), text);
    }
}

#[cfg(test)]
mod tests;
