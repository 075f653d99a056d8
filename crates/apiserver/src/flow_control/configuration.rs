//! Builds the active configuration from the FlowSchemas and PriorityLevelConfigurations.
//!
//! Upstream: `digestConfigObjects` in `k8s.io/apiserver/pkg/util/flowcontrol`.

use std::collections::BTreeMap;
use std::sync::Arc;

use auth::User;
use collect_btree::CollectBTree as _;
use http::HeaderValue;
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, FlowSchemaSpec, PriorityLevelConfiguration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;

use super::borrowing::SeatBounds;
use super::flow_schema;
use super::metrics::{MetricFamilies, SchemaMetrics};
use super::priority_level::{Limiting, PriorityLevel};
use super::queue_set::Queuing;
use crate::authorization::rbac::Attributes;

/// The default objects, one per line. They include the mandatory ones.
const BOOTSTRAP_MANIFEST: &str = include_str!("../../../../deploy/manifests/bootstrap.jsonl");

/// The names of the FlowSchemas and priority levels that apply even if they are deleted.
const MANDATORY: [&str; 2] = ["exempt", "catch-all"];

/// The body memory of all limited levels, which is divided like the seats. A parsed body can be
/// twenty times larger.
const TOTAL_BODY_BYTES: usize = 128 << 20;
/// The least body memory of a level. It fits a few of the largest bodies.
const MIN_LEVEL_BODY_BYTES: usize = 16 << 20;
/// The body memory of an exempt level.
const EXEMPT_BODY_BYTES: usize = 96 << 20;

/// A FlowSchema whose priority level exists.
#[derive(Debug)]
pub(super) struct ActiveSchema {
    pub(super) name: Arc<str>,
    pub(super) spec: FlowSchemaSpec,
    pub(super) level: Arc<PriorityLevel>,
    pub(super) metrics: Arc<SchemaMetrics>,
    pub(super) uid: HeaderValue,
    pub(super) level_uid: HeaderValue,
}

/// The priority levels in name order, and the FlowSchemas in matching order.
#[derive(Debug, Default)]
pub(super) struct Configuration {
    pub(super) levels: Vec<Arc<PriorityLevel>>,
    schemas: Vec<Arc<ActiveSchema>>,
}

/// The API objects, by name.
#[derive(Debug, Default)]
pub(super) struct Objects {
    schemas: BTreeMap<String, FlowSchema>,
    levels: BTreeMap<String, PriorityLevelConfiguration>,
}

impl Objects {
    /// Parses stored objects, and adds the mandatory ones that are missing.
    pub(super) fn parse<B: AsRef<[u8]>>(schemas: &[B], levels: &[B]) -> Self {
        Self { schemas: parse_with_mandatory(schemas), levels: parse_with_mandatory(levels) }
    }
}

fn parse_with_mandatory<T, B>(stored: &[B]) -> BTreeMap<String, T>
where
    T: k8s_openapi::Metadata<Ty = ObjectMeta> + DeserializeOwned,
    B: AsRef<[u8]>,
{
    let parse = |json: &[u8]| {
        let object: T = typed_objects::json::from_slice(json).ok()?;
        Some((object.metadata().name.clone()?, object))
    };

    let defaults = BOOTSTRAP_MANIFEST.lines().filter_map(|line| parse(line.as_bytes()));
    let mandatory = defaults.filter(|(name, _)| MANDATORY.contains(&name.as_str()));
    mandatory.chain(stored.iter().filter_map(|json| parse(json.as_ref()))).collect_map()
}

impl Configuration {
    /// Returns the configuration for `objects`. It takes over this configuration's levels, with
    /// their requests, and gets the others from `new_level`.
    pub(super) fn update(
        &self,
        objects: Objects,
        server_seats: u32,
        families: &MetricFamilies,
        new_level: impl Fn(&str) -> PriorityLevel,
    ) -> Self {
        let specs: Vec<LevelSpec> = objects.levels.values().map(LevelSpec::new).collect();
        let total_shares = specs.iter().map(|spec| spec.shares).sum::<u64>().max(1);

        let mut levels = BTreeMap::new();
        for (name, spec) in objects.levels.keys().zip(specs) {
            let existing = self.levels.iter().find(|level| level.name == *name).cloned();
            let level = existing.unwrap_or_else(|| Arc::new(new_level(name)));

            level.configure(spec.limiting, spec.bounds(server_seats, total_shares));
            level.body_budget.set_limit(spec.body_bytes(total_shares));
            levels.insert(name.as_str(), level);
        }

        let activate = |(name, schema): (String, FlowSchema)| {
            let spec = schema.spec;
            let level_name = spec.priority_level_configuration.name.as_str();
            let level = levels.get(level_name)?.clone();

            let unchanged =
                self.schemas.iter().find(|old| *old.name == name && old.level.name == level_name);
            let metrics = match unchanged {
                Some(old) => old.metrics.clone(),
                None => Arc::new(families.for_schema(&name, level_name)),
            };

            Some(Arc::new(ActiveSchema {
                uid: uid_header(&schema.metadata),
                level_uid: uid_header(&objects.levels.get(level_name)?.metadata),
                name: name.into(),
                spec,
                level,
                metrics,
            }))
        };

        // The sort is stable, so the names break ties.
        let mut schemas: Vec<_> = objects.schemas.into_iter().filter_map(activate).collect();
        schemas.sort_by_key(|schema| schema.spec.matching_precedence);

        Self { levels: levels.into_values().collect(), schemas }
    }

    /// Returns the first FlowSchema that matches a request, or the last one if none does.
    pub(super) fn find_schema(
        &self,
        user: &User,
        request: &Attributes<'_>,
    ) -> Option<&Arc<ActiveSchema>> {
        let matching = self
            .schemas
            .iter()
            .find(|candidate| flow_schema::matches(&candidate.spec, user, request));
        matching.or(self.schemas.last())
    }
}

fn uid_header(metadata: &ObjectMeta) -> HeaderValue {
    let uid = metadata.uid.as_deref().unwrap_or_default();
    HeaderValue::from_str(uid).unwrap_or(HeaderValue::from_static(""))
}

/// The fields of a PriorityLevelConfiguration, which differ in place between its types.
struct LevelSpec {
    limiting: Limiting,
    shares: u64,
    lendable_percent: u64,
    /// `None` allows unlimited borrowing.
    borrowing_limit_percent: Option<u64>,
}

impl LevelSpec {
    fn new(object: &PriorityLevelConfiguration) -> Self {
        let spec = object.spec.clone();
        let number = |value: Option<i32>| value.and_then(|number| u64::try_from(number).ok());
        let count =
            |value: Option<i32>| value.and_then(|number| usize::try_from(number).ok()).unwrap_or(1);

        let Some(limited) = spec.limited else {
            let exempt = spec.exempt.unwrap_or_default();
            return Self {
                limiting: Limiting::Exempt,
                shares: number(exempt.nominal_concurrency_shares).unwrap_or(0),
                lendable_percent: number(exempt.lendable_percent).unwrap_or(0),
                borrowing_limit_percent: None,
            };
        };

        let queuing = limited.limit_response.queuing;
        Self {
            limiting: queuing.map_or(Limiting::Reject, |queuing| {
                Limiting::Queue(Queuing {
                    queues: count(queuing.queues),
                    hand_size: count(queuing.hand_size),
                    length_limit: count(queuing.queue_length_limit),
                })
            }),
            shares: number(limited.nominal_concurrency_shares).unwrap_or(0),
            lendable_percent: number(limited.lendable_percent).unwrap_or(0),
            borrowing_limit_percent: number(limited.borrowing_limit_percent),
        }
    }

    fn bounds(&self, server_seats: u32, total_shares: u64) -> SeatBounds {
        let seats = u64::from(server_seats);
        let nominal = (seats * self.shares).div_ceil(total_shares);
        let percent = |percent: u64| (nominal * percent + 50) / 100;
        let upper = self.borrowing_limit_percent.map_or(seats, |limit| nominal + percent(limit));

        let narrow = |seats: u64| u32::try_from(seats).unwrap_or(u32::MAX);
        SeatBounds {
            nominal: narrow(nominal),
            lower: narrow(nominal.saturating_sub(percent(self.lendable_percent))),
            upper: narrow(upper),
        }
    }

    fn body_bytes(&self, total_shares: u64) -> usize {
        if self.limiting == Limiting::Exempt {
            return EXEMPT_BODY_BYTES;
        }

        let share = TOTAL_BODY_BYTES as u64 * self.shares / total_shares;
        usize::try_from(share).unwrap_or(TOTAL_BODY_BYTES).max(MIN_LEVEL_BODY_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configure(stored: &[&str]) -> Configuration {
        let families = MetricFamilies::register(&daemon::Metrics::default());
        let new_level =
            |name: &str| PriorityLevel::new(name, Arc::default(), daemon::Clock::system());
        Configuration::default().update(Objects::parse(stored, stored), 600, &families, new_level)
    }

    fn level_of<'a>(config: &'a Configuration, user: &User, request: Attributes<'_>) -> &'a str {
        &config.find_schema(user, &request).unwrap().level.name
    }

    #[test]
    fn default_objects_separate_heartbeats_components_and_tenants() {
        let config = configure(&BOOTSTRAP_MANIFEST.lines().collect::<Vec<_>>());
        let pods = Attributes { verb: "list", resource: "pods", ..Attributes::default() };
        let lease = Attributes {
            verb: "update",
            group: "coordination.k8s.io",
            resource: "leases",
            namespace: "kube-system",
            ..Attributes::default()
        };

        let node = User::authenticated("system:node:a", &["system:nodes"]);
        let scheduler = User::authenticated("system:kube-scheduler", &[]);
        for (user, request, level) in [
            (&node, lease, "node-high"),
            (&node, pods, "system"),
            (&User::authenticated("system:kube-proxy", &[]), pods, "system"),
            (&scheduler, lease, "leader-election"),
            (&scheduler, pods, "workload-high"),
            (&User::service_account("tenant", "a"), lease, "workload-low"),
            (&User::anonymous(), pods, "global-default"),
            (&User::authenticated("root", &["system:masters"]), pods, "exempt"),
        ] {
            assert_eq!(level_of(&config, user, request), level, "{}", user.name);
        }
    }

    #[test]
    fn mandatory_objects_apply_even_if_they_are_deleted() {
        let config = configure(&[]);
        let request = Attributes { verb: "get", path: "/version", ..Attributes::default() };
        let root = User::authenticated("root", &["system:masters"]);

        assert_eq!(level_of(&config, &root, request), "exempt");
        assert_eq!(level_of(&config, &User::anonymous(), request), "catch-all");
    }
}
