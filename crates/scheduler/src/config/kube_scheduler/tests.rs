//! Files as people write them, and what is said of wrong ones.

use super::*;
use crate::framework::profile::{Shortlist, Strategy};

const HEAD: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";

fn parse(rest: &str) -> Result<Configuration, Unusable> {
    Configuration::parse(format!("{HEAD}{rest}").as_bytes())
}

fn profile(rest: &str) -> Profile {
    Profile::clone(parse(rest).unwrap().profiles.first())
}

/// The file is refused, and this is said among other things.
fn refused(rest: &str, wanted: &str) {
    let wrong = parse(rest).expect_err(wanted);
    assert!(wrong.0.iter().any(|text| text.contains(wanted)), "{wanted:?} is not in {wrong:#?}");
}

fn filters(profile: &Profile) -> Vec<&'static str> {
    profile.filters.iter().map(|plugin| plugin.name()).collect()
}

fn weight(profile: &Profile, name: &str) -> i64 {
    profile.weights[SCORERS.iter().position(|s| s.name == name).unwrap()]
}

#[test]
fn an_empty_file_is_the_default() {
    let (ours, default) = (profile(""), Profile::default());
    assert_eq!(format!("{ours:?}"), format!("{default:?}"));
    assert_eq!(parse("").unwrap().backoff, Backoff::default());
}

#[test]
fn what_clusters_have_in_their_files_is_read() {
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
    let read = parse(text).unwrap();
    assert_eq!((read.backoff.first.as_secs(), read.backoff.most.as_secs()), (2, 20));
    assert_eq!(read.profiles.of(None).unwrap().enough_percent, 30);
    let packing = read.profiles.of(Some("bin-packing")).unwrap();
    assert_eq!((packing.enough_percent, packing.preemption), (70, None));
    assert_eq!(weight(packing, "NodeResourcesFit"), 10);
    assert_eq!(weight(packing, "NodeResourcesBalancedAllocation"), 0);
    assert_eq!(weight(packing, "TaintToleration"), 3);
    assert_eq!(packing.fit.resources, [("cpu".to_owned(), 3), ("example.com/gpu".to_owned(), 1)]);
    let line = Strategy::RequestedToCapacityRatio(vec![(0, 0), (100, 100)]);
    assert_eq!(packing.fit.strategy, line);
    assert!(packing.fit.ignores("example.com/fpga") && !packing.fit.ignores("cpu"));
    assert!(read.profiles.of(Some("other")).is_none());
}

#[test]
fn arguments_reach_their_plugins() {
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
    assert_eq!(profile.preemption, Some(Shortlist { percent: 5, least: 100 }));
    assert_eq!((profile.near.hard_weight, profile.near.ignore_others), (7, true));
    assert_eq!(profile.balanced, ["cpu", "example.com/gpu"]);
    assert_eq!(profile.spread.unwrap()[0].topology_key, "rack");
    assert!(profile.node_required.is_some());
}

#[test]
fn a_plugin_s_own_list_goes_before_multi_point_and_that_before_the_defaults() {
    let few = profile(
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
    assert_eq!(filters(&few), ["TaintToleration", "NodeResourcesFit", "NodeName"]);
    assert_eq!((weight(&few, "TaintToleration"), weight(&few, "NodeResourcesFit")), (0, 1));
    assert_eq!(few.weights.iter().filter(|w| **w > 0).count(), 1);
    let heavy = profile(
        "profiles: [{plugins: {multiPoint: {enabled: [{name: ImageLocality, weight: 8}]}}}]",
    );
    assert_eq!(
        (weight(&heavy, "ImageLocality"), filters(&heavy).len()),
        (8, Plugin::FILTERS.len())
    );
}

#[test]
fn whatever_is_wrong_is_said_with_its_place() {
    let of = |text: &str| format!("profiles: [{{{text}}}]");
    for (text, wanted) in [
        ("podMaxBackoffSeconds: 0", "podMaxBackoffSeconds: Invalid value: 0: must be greater"),
        ("percentageOfNodesToScore: 101", "percentageOfNodesToScore: Invalid value: 101: not in"),
        ("profile: []", "unknown field \"profile\""),
        (
            "profiles: [{schedulerName: a}, {schedulerName: a}]",
            "profiles[1].schedulerName: Duplicate",
        ),
        ("profiles: [{schedulerName: a}, {}]", "profiles[1].schedulerName: Required value"),
        (
            &of("plugins: {filter: {enable: []}}"),
            "unknown field \"profiles[0].plugins.filter.enable\"",
        ),
        (
            &of("plugins: {filter: {enabled: [{name: Foo}]}}"),
            "profiles[0].plugins.filter.enabled[0].name: Invalid value: \"Foo\": FilterPlugin \"Foo\" does not exist",
        ),
        (
            &of("plugins: {filter: {enabled: [{name: ImageLocality}]}}"),
            "plugin \"ImageLocality\" does not extend Filter plugin",
        ),
        (&of("plugins: {bind: {disabled: [{name: '*'}]}}"), "at least one bind plugin is needed"),
        (
            &of("pluginConfig: [{name: Foo}]"),
            "profiles[0].pluginConfig[0].name: Invalid value: \"Foo\"",
        ),
        (
            &of("pluginConfig: [{name: NodeResourcesFit, args: {scoring: 1}}]"),
            "strict decoding error: unknown field \"scoring\"",
        ),
        (
            &of("pluginConfig: [{name: NodeResourcesFit, args: {scoringStrategy: {type: Best}}}]"),
            "profiles[0].pluginConfig[0].args.scoringStrategy.type: Unsupported value: \"Best\"",
        ),
        (
            &of("pluginConfig: [{name: InterPodAffinity, args: {hardPodAffinityWeight: 101}}]"),
            "args.hardPodAffinityWeight: Invalid value: 101: not in valid range [0, 100]",
        ),
        (
            &of("pluginConfig: [{name: PodTopologySpread, args: {defaultConstraints: [{}]}}]"),
            "when .defaultConstraints are not empty",
        ),
        (&of("pluginConfig: [{name: ImageLocality, args: {a: 1}}]"), "takes no arguments"),
    ] {
        refused(text, wanted);
    }
    let other = Configuration::parse(b"apiVersion: v1\nkind: Pod").unwrap_err().to_string();
    assert!(other.starts_with("no kind \"Pod\" is registered for version \"v1\""), "{other}");
}

#[test]
fn the_plugin_of_declared_features_may_be_named() {
    let text = "profiles: [{plugins: {multiPoint: {enabled: [{name: NodeDeclaredFeatures}]}}}]";
    assert_eq!(filters(&profile(text)), filters(&Profile::default()));
}
