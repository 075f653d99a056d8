//! What plugins are told (`pluginConfig`), checked as upstream checks it.

use api::validation;
use apimachinery::{FieldErrors, Value, names, schema};
use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::de::DeserializeOwned;

use super::kube_scheduler::{PACKAGE, find, typed};
use crate::framework::profile::{Profile, Shortlist, Strategy};

/// The highest score that a point of a shape may have.
const SHAPE_SCORE_MAX: i64 = 10;

/// Reads the arguments of all plugins into the profile; plugins that are left out keep their defaults.
pub(crate) fn read(profile: &mut Profile, at: &str, list: &Value, errs: &mut FieldErrors) {
    let list = list.items();
    for (i, config) in list.iter().enumerate() {
        let (plugin, at) = (config["name"].text(), format!("{at}[{i}]"));
        if find(plugin).is_none() {
            errs.invalid(format!("{at}.name"), plugin, "there is no such plugin");
            continue;
        }
        if list[..i].iter().any(|other| other["name"].text() == plugin) {
            errs.duplicate(&at, plugin);
        }
        let (kind, args) = (format!("{plugin}Args"), &config["args"]);
        let at = format!("{at}.args");
        let found = args["kind"].text();
        if !found.is_empty() && found != kind {
            let text = format!("args for plugin {plugin} were not of type {kind}, got {found}");
            errs.invalid(format!("{at}.kind"), found, text);
            continue;
        }
        if schema::find(&format!("{PACKAGE}.{kind}")).is_none() {
            if !args.is_null() {
                errs.forbidden(&at, format!("plugin {plugin} takes no arguments"));
            }
            continue;
        }
        let args = if args.is_null() { Value::object() } else { args.clone() };
        match typed(args, &kind) {
            Ok(args) => apply(profile, plugin, &at, &args, errs),
            Err(wrong) => {
                errs.invalid(&at, plugin, format!("decoding args for plugin {plugin}: {wrong}"));
            }
        }
    }
}

fn apply(profile: &mut Profile, plugin: &str, at: &str, args: &Value, errs: &mut FieldErrors) {
    match plugin {
        "DefaultPreemption" => preemption(profile, at, args, errs),
        "InterPodAffinity" => {
            let weight = args["hardPodAffinityWeight"].as_int().unwrap_or(1);
            in_range(&format!("{at}.hardPodAffinityWeight"), weight, 100, errs);
            profile.near.hard_weight = weight;
            profile.near.ignore_others =
                args["ignorePreferredTermsOfExistingPods"].as_bool() == Some(true);
        }
        "NodeAffinity" => {
            let added = &args["addedAffinity"];
            if !added.is_null() {
                validation::node_affinity(format_args!("{at}.addedAffinity"), added, errs);
            }
            if let Some(added) = object::<NodeAffinity>(at, added, errs) {
                profile.node_required = added.required_during_scheduling_ignored_during_execution;
                let preferred = added.preferred_during_scheduling_ignored_during_execution;
                profile.node_preferred = preferred.unwrap_or_default();
            }
        }
        "NodeResourcesBalancedAllocation" => balanced(profile, at, args, errs),
        "NodeResourcesFit" => fit(profile, at, args, errs),
        "PodTopologySpread" => spread(profile, at, args, errs),
        "VolumeBinding" => {
            let timeout = args["bindTimeoutSeconds"].as_int().unwrap_or(0);
            if timeout < 0 {
                let text = "invalid BindTimeoutSeconds, should not be a negative value";
                errs.invalid(format!("{at}.bindTimeoutSeconds"), timeout, text);
            }
            if !args["shape"].is_null() {
                let text = "unexpected field `shape`, remove it or turn on the feature gate \
                            StorageCapacityScoring";
                errs.invalid(format!("{at}.shape"), args["shape"].clone(), text);
            }
        }
        _ => {}
    }
}

/// A part that is written as in the API, typed.
fn object<T: DeserializeOwned>(at: &str, value: &Value, errs: &mut FieldErrors) -> Option<T> {
    if value.is_null() {
        return None;
    }
    match serde_json::from_value(value.into()) {
        Ok(object) => Some(object),
        Err(error) => {
            errs.invalid(at, value.clone(), error.to_string());
            None
        }
    }
}

fn in_range(at: &str, value: i64, most: i64, errs: &mut FieldErrors) {
    if !(0..=most).contains(&value) {
        errs.invalid(at, value, format!("not in valid range [0, {most}]"));
    }
}

fn preemption(profile: &mut Profile, at: &str, args: &Value, errs: &mut FieldErrors) {
    let read = |name: &str| (format!("{at}.{name}"), args[name].as_int().unwrap_or(0));
    let (percent_at, percent) = read("minCandidateNodesPercentage");
    let (least_at, least) = read("minCandidateNodesAbsolute");
    in_range(&percent_at, percent, 100, errs);
    if least < 0 {
        errs.invalid(&least_at, least, "not in valid range [0, inf)");
    }
    if percent == 0 && least == 0 {
        let text = "cannot be zero at the same time as";
        errs.invalid(percent_at, percent, format!("{text} minCandidateNodesAbsolute"));
        errs.invalid(least_at, least, format!("{text} minCandidateNodesPercentage"));
    }
    let number = |n: i64| usize::try_from(n).unwrap_or(0);
    // Without the plugin its arguments mean nothing.
    if let Some(shortlist) = &mut profile.preemption {
        *shortlist = Shortlist { percent: number(percent), least: number(least) };
    }
}

/// Resources and weights; without any: CPU and memory.
fn resources(list: &Value) -> Vec<(String, i64)> {
    let weight = |r: &Value| r["weight"].as_int().filter(|w| *w != 0).unwrap_or(1);
    let own = list.items().iter().map(|r| (r["name"].text().to_owned(), weight(r)));
    let own: Vec<_> = own.collect();
    if own.is_empty() { vec![("cpu".to_owned(), 1), ("memory".to_owned(), 1)] } else { own }
}

fn balanced(profile: &mut Profile, at: &str, args: &Value, errs: &mut FieldErrors) {
    let resources = resources(&args["resources"]);
    for (i, (name, weight)) in resources.iter().enumerate() {
        let at = format!("{at}.resources[{i}]");
        if resources[..i].iter().any(|(other, _)| other == name) {
            errs.duplicate(format!("{at}.name"), name);
        }
        if *weight != 1 {
            errs.invalid(format!("{at}.weight"), *weight, "must be 1");
        }
    }
    profile.balanced = resources.into_iter().map(|(name, _)| name).collect();
}

fn names(at: &str, list: &Value, errs: &mut FieldErrors) -> Vec<String> {
    for (i, text) in list.items().iter().enumerate() {
        for wrong in names::qualified(text.text()) {
            errs.invalid(format!("{at}[{i}]"), text.clone(), wrong);
        }
    }
    list.items().iter().map(|text| text.text().to_owned()).collect()
}

fn fit(profile: &mut Profile, at: &str, args: &Value, errs: &mut FieldErrors) {
    let fit = &mut profile.fit;
    fit.ignored = names(&format!("{at}.ignoredResources"), &args["ignoredResources"], errs);
    let groups = format!("{at}.ignoredResourceGroups");
    for (i, group) in args["ignoredResourceGroups"].items().iter().enumerate() {
        if group.text().contains('/') {
            let text = "resource group name can't contain '/'";
            errs.invalid(format!("{groups}[{i}]"), group.clone(), text);
        }
    }
    fit.ignored_groups = names(&groups, &args["ignoredResourceGroups"], errs);
    let (at, strategy) = (format!("{at}.scoringStrategy"), &args["scoringStrategy"]);
    fit.resources = resources(&strategy["resources"]);
    for (i, (name, weight)) in fit.resources.iter().enumerate() {
        if !(1..=100).contains(weight) {
            let text = format!("resource weight of {name} not in valid range (0, 100]");
            errs.invalid(format!("{at}.resources[{i}].weight"), *weight, text);
        }
    }
    let line = &strategy["requestedToCapacityRatio"];
    let line_at = format!("{at}.requestedToCapacityRatio");
    fit.strategy = match strategy["type"].text() {
        "LeastAllocated" => Strategy::LeastAllocated,
        "MostAllocated" => Strategy::MostAllocated,
        "RequestedToCapacityRatio" => {
            if line.is_null() {
                let text = "must be specified when type is RequestedToCapacityRatio";
                errs.required(&line_at, text);
                return;
            }
            let points = shape(&format!("{line_at}.shape"), &line["shape"], errs);
            Strategy::RequestedToCapacityRatio(points)
        }
        other => {
            let known = ["LeastAllocated", "MostAllocated", "RequestedToCapacityRatio"];
            return errs.not_supported(format!("{at}.type"), other, &known);
        }
    };
    if !line.is_null() && !matches!(fit.strategy, Strategy::RequestedToCapacityRatio(_)) {
        errs.forbidden(line_at, "must be nil when type is not RequestedToCapacityRatio");
    }
}

/// The points of a line from hundredths taken to a score, which is stretched from 0 to 10 to 0 to 100.
fn shape(at: &str, points: &Value, errs: &mut FieldErrors) -> Vec<(i64, i64)> {
    let number = |point: &Value, name: &str| point[name].as_int().unwrap_or(0);
    let points = points.items().iter().map(|p| (number(p, "utilization"), number(p, "score")));
    let points: Vec<(i64, i64)> = points.collect();
    if points.is_empty() {
        errs.required(at, "at least one point must be specified");
    }
    if let Some(i) = points.windows(2).position(|pair| pair[0].0 >= pair[1].0) {
        let (at, text) =
            (format!("{at}[{}].utilization", i + 1), "values must be sorted in increasing order");
        errs.invalid(at, points[i + 1].0, text);
    }
    for (i, (utilization, score)) in points.iter().enumerate() {
        in_range(&format!("{at}[{i}].utilization"), *utilization, 100, errs);
        in_range(&format!("{at}[{i}].score"), *score, SHAPE_SCORE_MAX, errs);
    }
    points.into_iter().map(|(x, y)| (x, y * 100 / SHAPE_SCORE_MAX)).collect()
}

fn spread(profile: &mut Profile, at: &str, args: &Value, errs: &mut FieldErrors) {
    let (kind, list) = (args["defaultingType"].text(), args["defaultConstraints"].items());
    let kind_at = format!("{at}.defaultingType");
    match kind {
        "System" if !list.is_empty() => {
            errs.invalid(kind_at, kind, "when .defaultConstraints are not empty");
        }
        "System" | "List" => {}
        _ => errs.not_supported(kind_at, kind, &["System", "List"]),
    }
    for (i, c) in list.iter().enumerate() {
        let at = format!("{at}.defaultConstraints[{i}]");
        let (key, when) = (c["topologyKey"].text(), c["whenUnsatisfiable"].text());
        if c["maxSkew"].as_int().unwrap_or(0) <= 0 {
            errs.invalid(
                format!("{at}.maxSkew"),
                c["maxSkew"].clone(),
                "not in valid range (0, inf)",
            );
        }
        if key.is_empty() {
            errs.required(format!("{at}.topologyKey"), "can not be empty");
        }
        for wrong in names::qualified(key).into_iter().filter(|_| !key.is_empty()) {
            errs.invalid(format!("{at}.topologyKey"), key, wrong);
        }
        match when {
            "" => errs.required(format!("{at}.whenUnsatisfiable"), "can not be empty"),
            "DoNotSchedule" | "ScheduleAnyway" => {}
            _ => {
                let known = ["DoNotSchedule", "ScheduleAnyway"];
                errs.not_supported(format!("{at}.whenUnsatisfiable"), when, &known);
            }
        }
        if !c["labelSelector"].is_null() {
            let text = "constraint must not define a selector, as they deduced for each pod";
            errs.forbidden(format!("{at}.labelSelector"), text);
        }
        let same = |other: &Value| {
            other["topologyKey"].text() == key && other["whenUnsatisfiable"].text() == when
        };
        if list[..i].iter().any(same) {
            errs.duplicate(at, format!("{{{key}, {when}}}"));
        }
    }
    if kind == "List" {
        let read = |c: &Value| object::<TopologySpreadConstraint>(at, c, errs);
        profile.spread = Some(list.iter().filter_map(read).collect());
    }
}
