//! API Priority and Fairness (KEP-1040): divides the server's concurrency among priority levels,
//! and queues the requests of each level fairly.
//!
//! [`FlowController::classify`] finds a request's [`Flow`], and [`Flow::acquire`] waits for a
//! [`Seat`]. The filter in `endpoints::filters::flow_control` calls both.
//!
//! Upstream: `k8s.io/apiserver/pkg/util/flowcontrol`.

mod body_budget;
mod borrowing;
mod configuration;
mod debug;
pub(crate) mod flow_schema;
mod metrics;
mod priority_level;
mod queue_set;
mod retry_after;
mod watch_budget;
mod work;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use arc_swap::ArcSwap;
use auth::User;
use daemon::metrics::{Sample, SampledGauge};
use daemon::{Clock, Context};
use http::{HeaderMap, HeaderName};
use tokio::sync::Notify;

use crate::authorization::rbac::Attributes;
use crate::config::FlowControlConfig;
use crate::storage::Storage;
use body_budget::BodyReservation;
use configuration::{ActiveSchema, Configuration, Objects};
use metrics::MetricFamilies;
use priority_level::{Attempt, Limiting, PriorityLevel, RequestDetails};
use queue_set::Demand;
use watch_budget::WatchBudget;
use work::WorkEstimator;

pub(crate) use priority_level::Seat;
pub(crate) use watch_budget::WatchMemory;
pub(crate) use work::{RequestShape, WatchRegistration};

const FLOW_SCHEMAS: &str = "flowschemas";
const PRIORITY_LEVELS: &str = "prioritylevelconfigurations";

const FLOW_SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const PRIORITY_LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// How much of a distinguisher the debug pages show. A client can choose any namespace.
const MAX_DISTINGUISHER_CHARS: usize = 256;

/// How often seats are reallocated while any level is short of them or has borrowed some. Upstream
/// takes ten seconds, during which a lender cannot get its seats back.
const BORROWING_PERIOD: Duration = Duration::from_secs(1);

/// Classifies requests, and maintains the priority levels.
#[derive(Debug)]
pub(crate) struct FlowController {
    configuration: Arc<ArcSwap<Configuration>>,
    estimator: WorkEstimator,
    watch_budget: WatchBudget,
    /// Seeded per process, so that a client cannot choose names that share another's queues.
    hasher: RandomState,
    clock: Clock,
}

impl FlowController {
    /// Reads the configuration from the watch cache, and starts following its changes.
    pub(crate) fn start(
        storage: Arc<Storage>,
        settings: &FlowControlConfig,
        ctx: &Context,
    ) -> Self {
        let configuration: Arc<ArcSwap<Configuration>> = Arc::default();
        register_level_metrics(&configuration, &ctx.metrics);

        let updater = Updater {
            configuration: configuration.clone(),
            storage: storage.clone(),
            server_seats: settings.seats.get(),
            families: MetricFamilies::register(&ctx.metrics),
            shortage: Arc::default(),
            clock: ctx.clock.clone(),
        };
        updater.reconfigure();
        ctx.tasks.spawn_loop("priority and fairness", updater.run());

        Self {
            configuration,
            estimator: WorkEstimator::new(storage),
            watch_budget: WatchBudget::new(settings.watch_mib_per_user.saturating_mul(1 << 20)),
            hasher: RandomState::new(),
            clock: ctx.clock.clone(),
        }
    }

    /// Returns the flow of a request. A batch has several `operations`, and is classified by the one
    /// whose FlowSchema matches last, so that it cannot gain priority from one item.
    ///
    /// Returns `None` if there are no operations.
    pub(crate) fn classify<'a>(
        &self,
        user: &Arc<User>,
        operations: impl IntoIterator<Item = Attributes<'a>>,
        shape: RequestShape,
    ) -> Option<Flow> {
        let configuration = self.configuration.load();
        let (schema, request) = operations
            .into_iter()
            .filter_map(|request| Some((configuration.find_schema(user, &request)?, request)))
            .max_by_key(|(schema, _)| schema.spec.matching_precedence)?;

        let distinguisher = flow_schema::distinguisher(&schema.spec, user, &request);
        let estimate = self.estimator.estimate(&request, shape);
        let is_watch = request.verb == "watch";

        Some(Flow {
            schema: schema.clone(),
            demand: Demand {
                flow: self.hasher.hash_one((&schema.name, distinguisher)),
                owner: self.hasher.hash_one((&schema.name, flow_schema::owner(distinguisher))),
                seats: estimate.seats,
                deferred_work: estimate.deferred_work,
            },
            details: Arc::new(RequestDetails {
                flow_schema: schema.name.clone(),
                metrics: schema.metrics.clone(),
                distinguisher: distinguisher.chars().take(MAX_DISTINGUISHER_CHARS).collect(),
                user: user.clone(),
            }),
            attempt: Attempt::First,
            is_large_read: estimate.is_large_read,
            watch: is_watch.then(|| self.estimator.register_watch(&request)).flatten(),
        })
    }

    /// Charges a new watch to its user. Returns `None` if the user has no limit.
    ///
    /// # Errors
    ///
    /// Returns 429 if the user has reached the limit.
    pub(crate) fn admit_watch(
        &self,
        user: &User,
        flow: &Flow,
    ) -> Result<Option<WatchMemory>, ApiError> {
        let is_exempt = flow.schema.level.state().limiting == Limiting::Exempt;
        if is_exempt { Ok(None) } else { self.watch_budget.admit(user) }
    }

    /// Returns the debug page at a URL path, or `None` if there is none.
    pub(crate) fn debug_page(&self, path: &str) -> Option<String> {
        let page = path.strip_prefix("/debug/api_priority_and_fairness/")?;
        debug::render(page, &self.configuration.load().levels, &self.clock)
    }
}

/// A classified request.
#[derive(Debug)]
pub(crate) struct Flow {
    schema: Arc<ActiveSchema>,
    demand: Demand,
    details: Arc<RequestDetails>,
    attempt: Attempt,
    is_large_read: bool,
    watch: Option<WatchRegistration>,
}

impl Flow {
    /// Takes the request's seats, waiting in a queue for at most `max_wait`.
    ///
    /// # Errors
    ///
    /// Returns 429 if the priority level is overloaded.
    pub(crate) async fn acquire(&mut self, max_wait: Duration) -> Result<Seat, ApiError> {
        let attempt = std::mem::replace(&mut self.attempt, Attempt::Resumed);
        self.schema.level.acquire(self.demand, &self.details, attempt, max_wait).await
    }

    /// Returns an empty reservation of the flow's body memory.
    pub(crate) fn body_memory(&self) -> BodyMemory {
        let budget = self.schema.level.body_budget.clone();
        let reservation = BodyReservation::new(budget, self.demand.owner);
        BodyMemory { reservation, schema: self.schema.clone() }
    }

    /// Adds the response headers that name the FlowSchema and the priority level.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        headers.insert(FLOW_SCHEMA_UID, self.schema.uid.clone());
        headers.insert(PRIORITY_LEVEL_UID, self.schema.level_uid.clone());
    }

    /// Returns whether the request is a list or watch that sends many objects.
    pub(crate) fn is_large_read(&self) -> bool {
        self.is_large_read
    }

    /// Returns what a watch must keep while it is open, so that writes are charged for it.
    pub(crate) fn take_watch_registration(&mut self) -> Option<WatchRegistration> {
        self.watch.take()
    }
}

/// The memory of one request body, which is returned on drop.
#[derive(Debug)]
pub(crate) struct BodyMemory {
    reservation: BodyReservation,
    schema: Arc<ActiveSchema>,
}

impl BodyMemory {
    /// Accounts for `bytes` more of the body.
    ///
    /// # Errors
    ///
    /// Returns 429 if the priority level or the flow's owner holds too much.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), ApiError> {
        if self.reservation.try_grow(bytes) {
            return Ok(());
        }
        Err(self.schema.level.reject_body(&self.schema.metrics))
    }
}

/// Applies changes of the API objects, and moves seats between levels.
struct Updater {
    configuration: Arc<ArcSwap<Configuration>>,
    storage: Arc<Storage>,
    server_seats: u32,
    families: MetricFamilies,
    shortage: Arc<Notify>,
    clock: Clock,
}

impl Updater {
    async fn run(self) {
        let follow_objects = async {
            let mut schemas = self.storage.cache.resource(FLOW_SCHEMAS).subscribe();
            let mut levels = self.storage.cache.resource(PRIORITY_LEVELS).subscribe();

            loop {
                self.reconfigure();
                tokio::select! {
                    Ok(()) = schemas.changed() => {}
                    Ok(()) = levels.changed() => {}
                    else => return,
                }
            }
        };

        // An idle server does not wake up for this.
        let lend_seats = async {
            loop {
                self.shortage.notified().await;
                while self.reallocate_seats() {
                    tokio::time::sleep(BORROWING_PERIOD).await;
                }
            }
        };

        tokio::select! {
            () = follow_objects => {}
            () = lend_seats => {}
        }
    }

    fn reconfigure(&self) {
        let read = |resource| -> Vec<_> {
            let entries = self.storage.cache.resource(resource).list("", "");
            entries.into_iter().map(|(_, entry)| entry.json()).collect()
        };
        let objects = Objects::parse(&read(FLOW_SCHEMAS), &read(PRIORITY_LEVELS));

        let new_level =
            |name: &str| PriorityLevel::new(name, self.shortage.clone(), self.clock.clone());
        let current = self.configuration.load_full();
        let updated = current.update(objects, self.server_seats, &self.families, new_level);
        self.configuration.store(Arc::new(updated));
    }

    /// Returns whether any level wants more than its nominal seats.
    fn reallocate_seats(&self) -> bool {
        let levels = &self.configuration.load().levels;
        let claims: Vec<_> = levels.iter().map(|level| level.take_claim()).collect();

        for (level, seats) in levels.iter().zip(borrowing::allocate(&claims)) {
            level.set_seat_limit(seats);
        }

        claims.iter().any(|claim| claim.demand > claim.bounds.nominal)
    }
}

/// Registers the gauges that have one series per priority level.
fn register_level_metrics(configuration: &Arc<ArcSwap<Configuration>>, registry: &daemon::Metrics) {
    let register = |name: &str, help, value: fn(&PriorityLevel) -> f64| {
        let configuration = configuration.clone();
        let sample = move || {
            let sample = |level: &Arc<PriorityLevel>| {
                Sample::new(value(level)).label("priority_level", &level.name)
            };
            configuration.load().levels.iter().map(sample).collect()
        };
        registry.register(
            &format!("apiserver_flowcontrol_{name}"),
            help,
            SampledGauge::new(sample),
        );
    };

    register("nominal_limit_seats", "Seats of a priority level without borrowing", |level| {
        level.state().bounds.nominal.into()
    });
    register("lower_limit_seats", "Seats that a priority level never lends", |level| {
        level.state().bounds.lower.into()
    });
    register("upper_limit_seats", "Most seats that a priority level can have", |level| {
        level.state().bounds.upper.into()
    });
    register("current_limit_seats", "Seats of a priority level after borrowing", |level| {
        let state = level.state();
        match state.limiting {
            Limiting::Exempt => state.queue_set.executing_seats().into(),
            Limiting::Reject | Limiting::Queue(_) => state.queue_set.seat_limit().into(),
        }
    });
    register("current_body_bytes", "Memory of a priority level's request bodies", |level| {
        level.body_budget.used_bytes() as f64
    });
}
