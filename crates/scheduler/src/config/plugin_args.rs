//! Parses and validates plugin arguments (`pluginConfig`). Upstream:
//! `pkg/scheduler/apis/config/validation/validation_pluginargs.go`.

use apimachinery::{FieldErrors, Value, names, schema};
use component_helpers::node_affinity::validate_node_affinity;
use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::de::DeserializeOwned;

use super::decode::{PACKAGE, decode_typed};
use super::known_plugins::find_plugin;
use crate::framework::profile::{
    DefaultPreemptionArgs, Profile, ResourceWeight, ScoringStrategy, ShapePoint,
};

/// The maximum score of a `RequestedToCapacityRatio` shape point. Upstream:
/// `MaxCustomPriorityScore`.
const MAX_CUSTOM_PRIORITY_SCORE: i64 = 10;

/// Applies each `pluginConfig` entry to the profile. Plugins without an entry keep their defaults.
pub(crate) fn parse_plugin_config(
    profile: &mut Profile,
    path: &str,
    list: &Value,
    errs: &mut FieldErrors,
) {
    let list = list.items();
    for (i, config) in list.iter().enumerate() {
        let plugin = config["name"].text();
        let path = format!("{path}[{i}]");
        if find_plugin(plugin).is_none() {
            errs.invalid(format!("{path}.name"), plugin, "unknown plugin");
            continue;
        }

        if list[..i].iter().any(|other| other["name"].text() == plugin) {
            errs.duplicate(&path, plugin);
        }

        let kind = format!("{plugin}Args");
        let args = &config["args"];
        let path = format!("{path}.args");
        let actual_kind = args["kind"].text();

        if !actual_kind.is_empty() && actual_kind != kind {
            let text =
                format!("args for plugin {plugin} were not of type {kind}, got {actual_kind}");
            errs.invalid(format!("{path}.kind"), actual_kind, text);
            continue;
        }

        if schema::find_type(&format!("{PACKAGE}.{kind}")).is_none() {
            if !args.is_null() {
                errs.forbidden(&path, format!("plugin {plugin} takes no arguments"));
            }
            continue;
        }

        let args = if args.is_null() { Value::object() } else { args.clone() };
        match decode_typed(args, &kind) {
            Ok(args) => apply_plugin_args(profile, plugin, &path, &args, errs),
            Err(problem) => {
                errs.invalid(
                    &path,
                    plugin,
                    format!("decoding args for plugin {plugin}: {problem}"),
                );
            }
        }
    }
}

/// Validates one plugin's decoded arguments and stores them in the profile.
fn apply_plugin_args(
    profile: &mut Profile,
    plugin: &str,
    path: &str,
    args: &Value,
    errs: &mut FieldErrors,
) {
    match plugin {
        "DefaultPreemption" => parse_preemption_args(profile, path, args, errs),
        "InterPodAffinity" => {
            let weight = args["hardPodAffinityWeight"].as_int().unwrap_or(1);
            validate_range(&format!("{path}.hardPodAffinityWeight"), weight, 100, errs);
            profile.inter_pod_affinity.hard_pod_affinity_weight = weight;
            profile.inter_pod_affinity.ignore_existing_preferred_terms =
                args["ignorePreferredTermsOfExistingPods"].as_bool() == Some(true);
        }
        "NodeAffinity" => {
            let added = &args["addedAffinity"];
            if !added.is_null() {
                validate_node_affinity(format_args!("{path}.addedAffinity"), added, errs);
            }

            if let Some(added) = deserialize_optional::<NodeAffinity>(path, added, errs) {
                profile.added_required_affinity =
                    added.required_during_scheduling_ignored_during_execution;
                let preferred = added.preferred_during_scheduling_ignored_during_execution;
                profile.added_preferred_affinity = preferred.unwrap_or_default();
            }
        }
        "NodeResourcesBalancedAllocation" => {
            parse_balanced_allocation_args(profile, path, args, errs)
        }
        "NodeResourcesFit" => parse_node_resources_fit_args(profile, path, args, errs),
        "PodTopologySpread" => parse_topology_spread_args(profile, path, args, errs),
        "VolumeBinding" => {
            let timeout = args["bindTimeoutSeconds"].as_int().unwrap_or(0);
            if timeout < 0 {
                let text = "invalid BindTimeoutSeconds, should not be a negative value";
                errs.invalid(format!("{path}.bindTimeoutSeconds"), timeout, text);
            }

            if !args["shape"].is_empty() {
                profile.volume_shape = parse_shape(&format!("{path}.shape"), &args["shape"], errs);
            }
        }
        _ => {}
    }
}

/// Deserializes an embedded API type. Returns `None` if the value is null or invalid.
fn deserialize_optional<T: DeserializeOwned>(
    path: &str,
    value: &Value,
    errs: &mut FieldErrors,
) -> Option<T> {
    if value.is_null() {
        return None;
    }

    match serde_json::from_value(value.into()) {
        Ok(decoded) => Some(decoded),
        Err(error) => {
            errs.invalid(path, value.clone(), error.to_string());
            None
        }
    }
}

fn validate_range(path: &str, value: i64, max: i64, errs: &mut FieldErrors) {
    if !(0..=max).contains(&value) {
        errs.invalid(path, value, format!("not in valid range [0, {max}]"));
    }
}

/// Parses `DefaultPreemptionArgs`.
fn parse_preemption_args(profile: &mut Profile, path: &str, args: &Value, errs: &mut FieldErrors) {
    let read = |name: &str| (format!("{path}.{name}"), args[name].as_int().unwrap_or(0));
    let (percent_path, percent) = read("minCandidateNodesPercentage");
    let (absolute_path, absolute) = read("minCandidateNodesAbsolute");
    validate_range(&percent_path, percent, 100, errs);

    if absolute < 0 {
        errs.invalid(&absolute_path, absolute, "not in valid range [0, inf)");
    }

    if percent == 0 && absolute == 0 {
        let text = "cannot be zero at the same time as";
        errs.invalid(percent_path, percent, format!("{text} minCandidateNodesAbsolute"));
        errs.invalid(absolute_path, absolute, format!("{text} minCandidateNodesPercentage"));
    }

    let number = |n: i64| usize::try_from(n).unwrap_or(0);

    // The arguments have no effect if the plugin is disabled.
    if let Some(limits) = &mut profile.preemption {
        *limits = DefaultPreemptionArgs {
            min_candidates_percentage: number(percent),
            min_candidates_absolute: number(absolute),
        };
    }
}

/// Parses resource names and weights. An empty list means CPU and memory, each with weight 1.
fn parse_resource_weights(list: &Value) -> Vec<ResourceWeight> {
    let weight = |r: &Value| r["weight"].as_int().filter(|w| *w != 0).unwrap_or(1);
    let weights = list.items().iter().map(|r| ResourceWeight::new(r["name"].text(), weight(r)));
    let weights: Vec<_> = weights.collect();
    if weights.is_empty() {
        vec![ResourceWeight::new("cpu", 1), ResourceWeight::new("memory", 1)]
    } else {
        weights
    }
}

/// Parses `NodeResourcesBalancedAllocationArgs`.
fn parse_balanced_allocation_args(
    profile: &mut Profile,
    path: &str,
    args: &Value,
    errs: &mut FieldErrors,
) {
    let resources = parse_resource_weights(&args["resources"]);
    for (i, ResourceWeight { name, weight }) in resources.iter().enumerate() {
        let path = format!("{path}.resources[{i}]");
        if resources[..i].iter().any(|other| other.name == *name) {
            errs.duplicate(format!("{path}.name"), name);
        }
        if *weight != 1 {
            errs.invalid(format!("{path}.weight"), *weight, "must be 1");
        }
    }

    profile.balanced_resources = resources.into_iter().map(|resource| resource.name).collect();
}

fn parse_qualified_names(path: &str, list: &Value, errs: &mut FieldErrors) -> Vec<String> {
    for (i, text) in list.items().iter().enumerate() {
        for problem in names::validate_qualified_name(text.text()) {
            errs.invalid(format!("{path}[{i}]"), text.clone(), problem);
        }
    }

    list.items().iter().map(|text| text.text().to_owned()).collect()
}

/// Parses `NodeResourcesFitArgs`.
fn parse_node_resources_fit_args(
    profile: &mut Profile,
    path: &str,
    args: &Value,
    errs: &mut FieldErrors,
) {
    let fit = &mut profile.fit;
    fit.ignored =
        parse_qualified_names(&format!("{path}.ignoredResources"), &args["ignoredResources"], errs);

    let groups = format!("{path}.ignoredResourceGroups");
    for (i, group) in args["ignoredResourceGroups"].items().iter().enumerate() {
        if group.text().contains('/') {
            let text = "resource group name can't contain '/'";
            errs.invalid(format!("{groups}[{i}]"), group.clone(), text);
        }
    }

    fit.ignored_groups = parse_qualified_names(&groups, &args["ignoredResourceGroups"], errs);
    let path = format!("{path}.scoringStrategy");
    let strategy = &args["scoringStrategy"];
    fit.resources = parse_resource_weights(&strategy["resources"]);

    for (i, ResourceWeight { name, weight }) in fit.resources.iter().enumerate() {
        if !(1..=100).contains(weight) {
            let text = format!("resource weight of {name} not in valid range (0, 100]");
            errs.invalid(format!("{path}.resources[{i}].weight"), *weight, text);
        }
    }

    let ratio = &strategy["requestedToCapacityRatio"];
    let ratio_path = format!("{path}.requestedToCapacityRatio");
    fit.strategy = match strategy["type"].text() {
        "LeastAllocated" => ScoringStrategy::LeastAllocated,
        "MostAllocated" => ScoringStrategy::MostAllocated,
        "RequestedToCapacityRatio" => {
            if ratio.is_null() {
                let text = "must be specified when type is RequestedToCapacityRatio";
                errs.required(&ratio_path, text);
                return;
            }

            let points = parse_shape(&format!("{ratio_path}.shape"), &ratio["shape"], errs);
            ScoringStrategy::RequestedToCapacityRatio(points)
        }
        other => {
            let supported = ["LeastAllocated", "MostAllocated", "RequestedToCapacityRatio"];
            return errs.not_supported(format!("{path}.type"), other, &supported);
        }
    };

    if !ratio.is_null() && !matches!(fit.strategy, ScoringStrategy::RequestedToCapacityRatio(_)) {
        errs.forbidden(ratio_path, "must be nil when type is not RequestedToCapacityRatio");
    }
}

/// Parses `RequestedToCapacityRatio` points, scaling scores from 0-10 to 0-100.
fn parse_shape(path: &str, points: &Value, errs: &mut FieldErrors) -> Vec<ShapePoint> {
    let number = |point: &Value, name: &str| point[name].as_int().unwrap_or(0);
    let points = points
        .items()
        .iter()
        .map(|p| ShapePoint { utilization: number(p, "utilization"), score: number(p, "score") });
    let points: Vec<ShapePoint> = points.collect();

    if points.is_empty() {
        errs.required(path, "at least one point must be specified");
    }

    if let Some(i) = points.windows(2).position(|pair| pair[0].utilization >= pair[1].utilization) {
        let path = format!("{path}[{}].utilization", i + 1);
        let text = "values must be sorted in increasing order";
        errs.invalid(path, points[i + 1].utilization, text);
    }

    for (i, ShapePoint { utilization, score }) in points.iter().enumerate() {
        validate_range(&format!("{path}[{i}].utilization"), *utilization, 100, errs);
        validate_range(&format!("{path}[{i}].score"), *score, MAX_CUSTOM_PRIORITY_SCORE, errs);
    }

    points
        .into_iter()
        .map(|point| ShapePoint { score: point.score * 100 / MAX_CUSTOM_PRIORITY_SCORE, ..point })
        .collect()
}

/// Parses `PodTopologySpreadArgs`.
fn parse_topology_spread_args(
    profile: &mut Profile,
    path: &str,
    args: &Value,
    errs: &mut FieldErrors,
) {
    let kind = args["defaultingType"].text();
    let list = args["defaultConstraints"].items();
    let type_path = format!("{path}.defaultingType");

    match kind {
        "System" if !list.is_empty() => {
            errs.invalid(type_path, kind, "when .defaultConstraints are not empty");
        }
        "System" | "List" => {}
        _ => errs.not_supported(type_path, kind, &["System", "List"]),
    }

    for (i, constraint) in list.iter().enumerate() {
        let path = format!("{path}.defaultConstraints[{i}]");
        let key = constraint["topologyKey"].text();
        let when = constraint["whenUnsatisfiable"].text();

        if constraint["maxSkew"].as_int().unwrap_or(0) <= 0 {
            errs.invalid(
                format!("{path}.maxSkew"),
                constraint["maxSkew"].clone(),
                "not in valid range (0, inf)",
            );
        }

        if key.is_empty() {
            errs.required(format!("{path}.topologyKey"), "can not be empty");
        }
        for problem in names::validate_qualified_name(key).into_iter().filter(|_| !key.is_empty()) {
            errs.invalid(format!("{path}.topologyKey"), key, problem);
        }

        match when {
            "" => errs.required(format!("{path}.whenUnsatisfiable"), "can not be empty"),
            "DoNotSchedule" | "ScheduleAnyway" => {}
            _ => {
                let supported = ["DoNotSchedule", "ScheduleAnyway"];
                errs.not_supported(format!("{path}.whenUnsatisfiable"), when, &supported);
            }
        }

        if !constraint["labelSelector"].is_null() {
            let text = "constraint must not define a selector, as they deduced for each pod";
            errs.forbidden(format!("{path}.labelSelector"), text);
        }

        let is_duplicate = |other: &Value| {
            other["topologyKey"].text() == key && other["whenUnsatisfiable"].text() == when
        };

        if list[..i].iter().any(is_duplicate) {
            errs.duplicate(path, format!("{{{key}, {when}}}"));
        }
    }

    if kind == "List" {
        let read = |constraint: &Value| {
            deserialize_optional::<TopologySpreadConstraint>(path, constraint, errs)
        };
        profile.default_spread_constraints = Some(list.iter().filter_map(read).collect());
    }
}
