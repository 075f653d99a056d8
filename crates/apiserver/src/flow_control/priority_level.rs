//! One priority level at run time: its seats, its queues and the requests that wait in them.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use auth::User;
use daemon::Clock;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::body_budget::BodyBudget;
use super::borrowing::{Claim, SeatBounds};
use super::metrics::{RejectReason, SchemaMetrics};
use super::queue_set::{Arrival, Demand, OWNER_SEATS_PER_FREE_SEAT, QueueSet, Queuing, RequestId};
use super::retry_after::RetryAfter;

/// One request takes at most this part of a level's nominal seats.
const MAX_REQUEST_PERCENT: u32 = 15;

/// How a level limits its requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Limiting {
    /// Requests always execute at once.
    #[default]
    Exempt,
    /// A request that gets no seat is rejected.
    Reject,
    /// A request that gets no seat waits.
    Queue(Queuing),
}

/// What the metrics and the debug endpoints know about a request.
#[derive(Debug)]
pub(super) struct RequestDetails {
    pub(super) flow_schema: Arc<str>,
    pub(super) metrics: Arc<SchemaMetrics>,
    pub(super) distinguisher: String,
    pub(super) user: Arc<User>,
}

/// The data of an entry in the queue set.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) details: Arc<RequestDetails>,
    attempt: Attempt,
    /// Wakes the request when it is dispatched.
    dispatched: Option<oneshot::Sender<()>>,
}

/// Whether a request has had a seat before. The metrics count each request once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    /// It gave up its seat to wait for its body.
    Resumed,
}

/// Totals since the level was created.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) dispatched: u64,
    pub(super) rejected: u64,
    pub(super) timed_out: u64,
    pub(super) cancelled: u64,
}

#[derive(Debug)]
pub(super) struct LevelState {
    pub(super) limiting: Limiting,
    pub(super) bounds: SeatBounds,
    pub(super) queue_set: QueueSet<Waiter>,
    pub(super) totals: Totals,
    /// The most seats that were in demand since the last adjustment.
    peak_demand: u32,
    retry_after: RetryAfter,
}

/// A priority level. It survives changes of its PriorityLevelConfiguration, and stays alive after
/// a deletion until its last request ends.
#[derive(Debug)]
pub(super) struct PriorityLevel {
    pub(super) name: String,
    pub(super) body_budget: Arc<BodyBudget>,
    state: Mutex<LevelState>,
    /// Notified when a request gets no seat, so that the level can borrow.
    shortage: Arc<Notify>,
    clock: Clock,
}

impl PriorityLevel {
    pub(super) fn new(name: &str, shortage: Arc<Notify>, clock: Clock) -> Self {
        let state = LevelState {
            limiting: Limiting::Exempt,
            bounds: SeatBounds::default(),
            queue_set: QueueSet::new(u32::MAX, None),
            totals: Totals::default(),
            peak_demand: 0,
            retry_after: RetryAfter::default(),
        };

        let body_budget = Arc::default();
        Self { name: name.to_owned(), body_budget, state: Mutex::new(state), shortage, clock }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, LevelState> {
        self.state.lock()
    }

    /// Applies a configuration, and returns the level to its nominal seats.
    pub(super) fn configure(&self, limiting: Limiting, bounds: SeatBounds) {
        let mut state = self.state();
        state.limiting = limiting;
        state.bounds = bounds;
        state.queue_set.set_queuing(match limiting {
            Limiting::Queue(queuing) => Some(queuing),
            Limiting::Exempt | Limiting::Reject => None,
        });

        drop(state);
        self.set_seat_limit(bounds.nominal);
    }

    pub(super) fn set_seat_limit(&self, seats: u32) {
        let mut state = self.state();
        let seats = if state.limiting == Limiting::Exempt { u32::MAX } else { seats };
        state.queue_set.set_seat_limit(seats);
        state.dispatch(self.clock.monotonic());
    }

    /// Returns the seats that the level could have used since the last call.
    pub(super) fn take_claim(&self) -> Claim {
        let mut state = self.state();
        let current = state.queue_set.demanded_seats();
        let peak = std::mem::replace(&mut state.peak_demand, current).max(current);

        // Ask for the headroom that the limit per owner keeps free. An exempt level needs no seats.
        let demand = peak.saturating_add(peak.div_ceil(OWNER_SEATS_PER_FREE_SEAT));
        Claim {
            bounds: state.bounds,
            demand: if state.limiting == Limiting::Exempt { 0 } else { demand },
        }
    }

    /// Takes seats for a request, waiting in a queue for at most `max_wait`.
    ///
    /// # Errors
    ///
    /// Returns 429 if the level has neither a seat nor room in a queue, or the wait is over.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        mut demand: Demand,
        details: &Arc<RequestDetails>,
        attempt: Attempt,
        max_wait: Duration,
    ) -> Result<Seat, ApiError> {
        let metrics = &details.metrics;
        let now = self.clock.monotonic();
        let (sender, dispatched) = oneshot::channel();
        let waiter = Waiter { details: details.clone(), attempt, dispatched: Some(sender) };

        let id = {
            let mut state = self.state();
            let widest = state.bounds.nominal.saturating_mul(MAX_REQUEST_PERCENT).div_ceil(100);
            demand.seats = demand.seats.min(widest).max(1);

            let wanted = state.queue_set.demanded_seats().saturating_add(demand.seats);
            state.peak_demand = state.peak_demand.max(wanted);

            let arrival = state.queue_set.arrive(demand, waiter, now);
            if !matches!(arrival, Arrival::Executing(_)) {
                self.shortage.notify_one();
            }

            match arrival {
                Arrival::Executing(id) => {
                    record_start(&mut state.totals, metrics, attempt, demand.seats, Duration::ZERO);
                    return Ok(Seat { level: self.clone(), id });
                }
                Arrival::NoSeat => {
                    return Err(state.reject(metrics, RejectReason::ConcurrencyLimit, now));
                }
                Arrival::QueueFull => {
                    return Err(state.reject(metrics, RejectReason::QueueFull, now));
                }
                Arrival::Waiting { id, queue_length } => {
                    metrics.waiting_requests.inc();
                    metrics.waiting_seats.inc_by(demand.seats.into());
                    metrics.queue_length.observe(queue_length as f64);
                    state.dispatch(now);
                    id
                }
            }
        };

        // If the client disconnects, dropping this leaves the queue.
        let seat = Seat { level: self.clone(), id };
        if tokio::time::timeout(max_wait, dispatched).await.is_ok() {
            return Ok(seat);
        }

        let now = self.clock.monotonic();
        let mut state = self.state();
        state.remove(id, RejectReason::TimeOut, now);
        let error = too_many_requests(state.retry_after.record_rejection(now));

        drop(state);
        Err(error)
    }

    /// Records that a request's body exceeded the level's memory, and returns its error.
    pub(super) fn reject_body(&self, metrics: &SchemaMetrics) -> ApiError {
        self.state().reject(metrics, RejectReason::BodyMemory, self.clock.monotonic())
    }
}

impl LevelState {
    /// Wakes the waiting requests that fit.
    fn dispatch(&mut self, now: Duration) {
        while let Some(entry) = self.queue_set.dispatch_next(now) {
            let Waiter { details, attempt, dispatched } = &mut entry.data;
            let seats = entry.demand.seats;
            let waited = now.saturating_sub(entry.arrived);

            details.metrics.waiting_requests.dec();
            details.metrics.waiting_seats.dec_by(seats.into());
            record_start(&mut self.totals, &details.metrics, *attempt, seats, waited);

            // A request that has just stopped waiting returns the seats itself.
            let _stopped_waiting = dispatched.take().map(|sender| sender.send(()));
        }
    }

    /// Removes a request. If it is still waiting, it counts as rejected for `reason`.
    fn remove(&mut self, id: RequestId, reason: RejectReason, now: Duration) {
        let Some(entry) = self.queue_set.remove(id, now) else { return };
        let metrics = &entry.data.details.metrics;
        let seats = i64::from(entry.demand.seats);

        if let Some(started) = entry.started {
            metrics.executing_requests.dec();
            metrics.executing_seats.dec_by(seats);
            metrics.execution_seconds.observe(now.saturating_sub(started).as_secs_f64());
        } else {
            metrics.waiting_requests.dec();
            metrics.waiting_seats.dec_by(seats);
            metrics.record_rejection(reason, now.saturating_sub(entry.arrived).as_secs_f64());

            self.totals.rejected += 1;
            match reason {
                RejectReason::TimeOut => self.totals.timed_out += 1,
                _ => self.totals.cancelled += 1,
            }
        }

        self.dispatch(now);
    }

    fn reject(&mut self, metrics: &SchemaMetrics, reason: RejectReason, now: Duration) -> ApiError {
        self.totals.rejected += 1;
        metrics.record_rejection(reason, 0.0);
        too_many_requests(self.retry_after.record_rejection(now))
    }
}

fn record_start(
    totals: &mut Totals,
    metrics: &SchemaMetrics,
    attempt: Attempt,
    seats: u32,
    waited: Duration,
) {
    metrics.executing_requests.inc();
    metrics.executing_seats.inc_by(seats.into());

    if attempt == Attempt::First {
        totals.dispatched += 1;
        metrics.dispatched.inc();
        metrics.estimated_seats.observe(seats.into());
    }
    if attempt == Attempt::First || !waited.is_zero() {
        metrics.wait_seconds.observe(waited.as_secs_f64());
    }
}

fn too_many_requests(retry_after_s: u32) -> ApiError {
    ApiError::TooManyRequests {
        message: "Too many requests, please try again later.".into(),
        retry_after_s,
    }
}

/// The seats of one request, which are returned on drop.
#[derive(Debug)]
pub(crate) struct Seat {
    level: Arc<PriorityLevel>,
    id: RequestId,
}

impl Drop for Seat {
    fn drop(&mut self) {
        let now = self.level.clock.monotonic();
        self.level.state().remove(self.id, RejectReason::Cancelled, now);
    }
}
