//! Tests for parsing and validating `KubeSchedulerConfiguration` files.

use super::*;
use crate::framework::profile::{
    DefaultPreemptionArgs, ResourceWeight, ScoringStrategy, ShapePoint,
};

const HEADER: &str =
    "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";

fn parse(body: &str) -> Result<SchedulerConfiguration, ConfigError> {
    SchedulerConfiguration::parse(format!("{HEADER}{body}").as_bytes())
}

fn profile(body: &str) -> Profile {
    Profile::clone(parse(body).unwrap().profiles.first())
}

/// Asserts that the file is rejected with an error that contains `expected`.
fn assert_rejected(body: &str, expected: &str) {
    let errors = parse(body).expect_err(expected);
    assert!(
        errors.0.iter().any(|text| text.contains(expected)),
        "{expected:?} is not in {errors:#?}"
    );
}

fn filter_names(profile: &Profile) -> Vec<&'static str> {
    profile.filters.iter().map(|plugin| plugin.name()).collect()
}

fn weight(profile: &Profile, name: &str) -> i64 {
    profile.weights[SCORE_PLUGINS.iter().position(|s| s.plugin.name() == name).unwrap()]
}

#[test]
fn empty_configuration_equals_default() {
    let parsed = profile("");
    let default = Profile::default();
    assert_eq!(format!("{parsed:?}"), format!("{default:?}"));
    assert_eq!(parse("").unwrap().backoff, Backoff::default());
}

#[test]
fn typical_configuration_is_parsed() {
    let text = "
clientConnection: {kubeconfig: /etc/kubernetes/scheduler.conf, qps: 50}
leaderElection: {leaderElect: true, leaseDuration: 15s, resourceLock: leases}
percentageOfNodesToScore: 30
podInitialBackoffSeconds: 2
podMaxBackoffSeconds: 20
profiles:
- schedulerName: default-scheduler
- schedulerName: bin-packing
  percentageOfNodesToScore: 70
  plugins:
    score:
      disabled: [{name: NodeResourcesBalancedAllocation}]
      enabled: [{name: NodeResourcesFit, weight: 10}]
    multiPoint:
      disabled: [{name: DefaultPreemption}]
  pluginConfig:
  - name: NodeResourcesFit
    args:
      apiVersion: kubescheduler.config.k8s.io/v1
      kind: NodeResourcesFitArgs
      ignoredResourceGroups: [example.com]
      scoringStrategy:
        type: RequestedToCapacityRatio
        resources: [{name: cpu, weight: 3}, {name: example.com/gpu}]
        requestedToCapacityRatio:
          shape: [{utilization: 0, score: 0}, {utilization: 100, score: 10}]
";

    let config = parse(text).unwrap();
    assert_eq!((config.backoff.initial.as_secs(), config.backoff.max.as_secs()), (2, 20));
    assert_eq!(config.profiles.get(None).unwrap().percentage_of_nodes_to_score, 30);

    let packing = config.profiles.get(Some("bin-packing")).unwrap();
    assert_eq!((packing.percentage_of_nodes_to_score, packing.preemption), (70, None));
    assert_eq!(weight(packing, "NodeResourcesFit"), 10);
    assert_eq!(weight(packing, "NodeResourcesBalancedAllocation"), 0);
    assert_eq!(weight(packing, "TaintToleration"), 3);
    assert_eq!(
        packing.fit.resources,
        [ResourceWeight::new("cpu", 3), ResourceWeight::new("example.com/gpu", 1)]
    );

    let strategy = ScoringStrategy::RequestedToCapacityRatio(vec![
        ShapePoint { utilization: 0, score: 0 },
        ShapePoint { utilization: 100, score: 100 },
    ]);
    assert_eq!(packing.fit.strategy, strategy);
    assert!(packing.fit.ignores("example.com/fpga") && !packing.fit.ignores("cpu"));
    assert!(config.profiles.get(Some("other")).is_none());
}

#[test]
fn plugin_args_are_applied_to_profile() {
    let profile = profile(
        "
profiles:
- pluginConfig:
  - {name: DefaultPreemption, args: {minCandidateNodesPercentage: 5}}
  - {name: InterPodAffinity, args: {hardPodAffinityWeight: 7, ignorePreferredTermsOfExistingPods: true}}
  - {name: NodeResourcesBalancedAllocation, args: {resources: [{name: cpu}, {name: example.com/gpu}]}}
  - name: PodTopologySpread
    args:
      defaultingType: List
      defaultConstraints: [{maxSkew: 2, topologyKey: rack, whenUnsatisfiable: DoNotSchedule}]
  - name: NodeAffinity
    args:
      addedAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: Exists}]}]
",
    );

    assert_eq!(
        profile.preemption,
        Some(DefaultPreemptionArgs { min_candidates_percentage: 5, min_candidates_absolute: 100 })
    );

    assert_eq!(
        (
            profile.inter_pod_affinity.hard_pod_affinity_weight,
            profile.inter_pod_affinity.ignore_existing_preferred_terms
        ),
        (7, true)
    );

    assert_eq!(profile.balanced_resources, ["cpu", "example.com/gpu"]);
    assert_eq!(profile.default_spread_constraints.unwrap()[0].topology_key, "rack");
    assert!(profile.added_required_affinity.is_some());
}

#[test]
fn extension_point_overrides_multi_point_which_overrides_defaults() {
    let minimal = profile(
        "
profiles:
- plugins:
    multiPoint:
      disabled: [{name: '*'}]
      enabled: [{name: PrioritySort}, {name: NodeResourcesFit}, {name: TaintToleration, weight: 9}, {name: DefaultBinder}]
    filter:
      enabled: [{name: TaintToleration}, {name: NodeName}]
    score:
      disabled: [{name: TaintToleration}]
",
    );

    assert_eq!(filter_names(&minimal), ["TaintToleration", "NodeResourcesFit", "NodeName"]);
    assert_eq!((weight(&minimal, "TaintToleration"), weight(&minimal, "NodeResourcesFit")), (0, 1));
    assert_eq!(minimal.weights.iter().filter(|w| **w > 0).count(), 1);

    let heavy = profile(
        "profiles: [{plugins: {multiPoint: {enabled: [{name: ImageLocality, weight: 8}]}}}]",
    );

    assert_eq!(
        (weight(&heavy, "ImageLocality"), filter_names(&heavy).len()),
        (8, Plugin::FILTERS.len())
    );
}

#[test]
fn validation_errors_include_field_path() {
    let with_profile = |text: &str| format!("profiles: [{{{text}}}]");
    // Columns: configuration, a substring of the expected error.
    for (text, expected) in [
        ("podMaxBackoffSeconds: 0", "podMaxBackoffSeconds: Invalid value: 0: must be greater"),
        ("percentageOfNodesToScore: 101", "percentageOfNodesToScore: Invalid value: 101: not in"),
        ("profile: []", "unknown field \"profile\""),
        (
            "profiles: [{schedulerName: a}, {schedulerName: a}]",
            "profiles[1].schedulerName: Duplicate",
        ),
        ("profiles: [{schedulerName: a}, {}]", "profiles[1].schedulerName: Required value"),
        (
            &with_profile("plugins: {filter: {enable: []}}"),
            "unknown field \"profiles[0].plugins.filter.enable\"",
        ),
        (
            &with_profile("plugins: {filter: {enabled: [{name: Foo}]}}"),
            "profiles[0].plugins.filter.enabled[0].name: Invalid value: \"Foo\": FilterPlugin \"Foo\" does not exist",
        ),
        (
            &with_profile("plugins: {filter: {enabled: [{name: ImageLocality}]}}"),
            "plugin \"ImageLocality\" does not extend Filter plugin",
        ),
        (
            &with_profile("plugins: {bind: {disabled: [{name: '*'}]}}"),
            "at least one bind plugin is needed",
        ),
        (
            &with_profile("pluginConfig: [{name: Foo}]"),
            "profiles[0].pluginConfig[0].name: Invalid value: \"Foo\"",
        ),
        (
            &with_profile("pluginConfig: [{name: NodeResourcesFit, args: {scoring: 1}}]"),
            "strict decoding error: unknown field \"scoring\"",
        ),
        (
            &with_profile(
                "pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {type: Best}}}]",
            ),
            "profiles[0].pluginConfig[0].args.scoringStrategy.type: Unsupported value: \"Best\"",
        ),
        (
            &with_profile(
                "pluginConfig: [{name: InterPodAffinity, args: {hardPodAffinityWeight: 101}}]",
            ),
            "args.hardPodAffinityWeight: Invalid value: 101: not in valid range [0, 100]",
        ),
        (
            &with_profile(
                "pluginConfig: [{name: PodTopologySpread, args: {defaultConstraints: [{}]}}]",
            ),
            "when .defaultConstraints are not empty",
        ),
        (
            &with_profile("pluginConfig: [{name: ImageLocality, args: {a: 1}}]"),
            "takes no arguments",
        ),
    ] {
        assert_rejected(text, expected);
    }

    let wrong_kind_error =
        SchedulerConfiguration::parse(b"apiVersion: v1\nkind: Pod").unwrap_err().to_string();
    assert!(
        wrong_kind_error.starts_with("no kind \"Pod\" is registered for version \"v1\""),
        "{wrong_kind_error}"
    );
}

#[test]
fn node_declared_features_plugin_can_be_enabled() {
    let text = "profiles: [{plugins: {multiPoint: {enabled: [{name: NodeDeclaredFeatures}]}}}]";
    assert_eq!(filter_names(&profile(text)), filter_names(&Profile::default()));
}
