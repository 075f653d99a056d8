//! Shuffle-sharded fair queuing for one priority level. It does no I/O, and callers pass the time.
//!
//! Each flow is dealt a few of the level's queues and joins the shortest, so a heavy flow rarely
//! covers all queues of a light one. Each queue has a virtual clock that advances by the
//! seat-seconds that its requests use, and the queue that is furthest behind is served next.
//!
//! Upstream: `k8s.io/apiserver/pkg/util/flowcontrol/fairqueuing/queueset` (KEP-1040). The limit per
//! owner is an addition: see [`OWNER_SEATS_PER_FREE_SEAT`].

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

/// An owner gets a seat only while it holds fewer than this many for each free one. One owner can
/// thus take four fifths of a level. Requests cannot be preempted, so without this headroom an
/// owner whose requests wait for a silent webhook would block the level until they time out.
pub(super) const OWNER_SEATS_PER_FREE_SEAT: u32 = 4;

/// The execution time that is charged at dispatch, and corrected on completion.
const ESTIMATED_EXECUTION_SECONDS: f64 = 0.003;

/// `spec.limited.limitResponse.queuing` of a PriorityLevelConfiguration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Queuing {
    pub(super) queues: usize,
    pub(super) hand_size: usize,
    pub(super) length_limit: usize,
}

/// What a request asks of a priority level.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    /// A hash of the FlowSchema and the distinguisher.
    pub(super) flow: u64,
    /// A hash of the flow's owner.
    pub(super) owner: u64,
    pub(super) seats: u32,
    /// Work that happens after the response, such as notifying watchers, in seat-seconds.
    pub(super) deferred_work: f64,
}

/// A request that is waiting or executing. `T` is the caller's data.
#[derive(Debug)]
pub(super) struct Entry<T> {
    pub(super) demand: Demand,
    /// `None` if the level has no queues.
    pub(super) queue: Option<usize>,
    pub(super) arrived: Duration,
    /// `None` while the request waits.
    pub(super) started: Option<Duration>,
    pub(super) data: T,
}

/// One queue.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) waiting: VecDeque<RequestId>,
    pub(super) executing: usize,
    pub(super) executing_seats: u32,
    /// The virtual time, in seat-seconds, at which the next request is due.
    pub(super) next_dispatch: f64,
}

/// Identifies a request within one queue set.
pub(super) type RequestId = u64;

/// The result of adding a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    Executing(RequestId),
    Waiting {
        id: RequestId,
        queue_length: usize,
    },
    /// The level has no seat for the request, and no queues.
    NoSeat,
    QueueFull,
}

/// The seats and queues of one priority level.
#[derive(Debug)]
pub(super) struct QueueSet<T> {
    seat_limit: u32,
    /// `None` rejects the requests that get no seat at once.
    queuing: Option<Queuing>,
    /// Only the queues with requests, because a level may be configured with millions.
    queues: BTreeMap<usize, Queue>,
    requests: HashMap<RequestId, Entry<T>>,
    seats_by_owner: HashMap<u64, u32>,
    executing_seats: u32,
    waiting_seats: u32,
    /// Whether the request that is due next needs more seats than are free. It must not be
    /// overtaken, or it would starve.
    is_reserving_seats: bool,
    /// The seat-seconds that each active queue would have used under perfect fairness.
    virtual_time: f64,
    virtual_time_updated: Duration,
    next_id: RequestId,
}

impl<T> QueueSet<T> {
    pub(super) fn new(seat_limit: u32, queuing: Option<Queuing>) -> Self {
        Self {
            seat_limit,
            queuing,
            queues: BTreeMap::new(),
            requests: HashMap::new(),
            seats_by_owner: HashMap::new(),
            executing_seats: 0,
            waiting_seats: 0,
            is_reserving_seats: false,
            virtual_time: 0.0,
            virtual_time_updated: Duration::ZERO,
            next_id: 0,
        }
    }

    /// Changes the number of seats. Call [`Self::dispatch_next`] afterwards.
    pub(super) fn set_seat_limit(&mut self, seats: u32) {
        self.seat_limit = seats;
    }

    /// Changes the queues for new requests. Those that wait keep their places.
    pub(super) fn set_queuing(&mut self, queuing: Option<Queuing>) {
        self.queuing = queuing;
    }

    pub(super) fn seat_limit(&self) -> u32 {
        self.seat_limit
    }

    /// Returns the seats of all waiting and executing requests.
    pub(super) fn demanded_seats(&self) -> u32 {
        self.executing_seats.saturating_add(self.waiting_seats)
    }

    pub(super) fn executing_seats(&self) -> u32 {
        self.executing_seats
    }

    /// Returns the queues that have requests, by index.
    pub(super) fn queues(&self) -> &BTreeMap<usize, Queue> {
        &self.queues
    }

    pub(super) fn requests(&self) -> &HashMap<RequestId, Entry<T>> {
        &self.requests
    }

    /// Starts, queues or rejects a request. Pass its ID to [`Self::remove`] when it ends.
    pub(super) fn arrive(&mut self, demand: Demand, data: T, now: Duration) -> Arrival {
        self.advance_virtual_time(now);

        // Any request that still waits is held back by its owner's limit, so this one may pass it.
        let can_start = !self.is_reserving_seats
            && self.is_owner_within_limit(demand.owner)
            && self.has_seats_for(demand.seats);

        let index = self.queuing.map(|queuing| self.choose_queue(queuing, demand.flow));
        let queue_length = index.and_then(|i| self.queues.get(&i)).map_or(0, |q| q.waiting.len());
        match self.queuing {
            _ if can_start => {}
            None => return Arrival::NoSeat,
            Some(queuing) if queue_length >= queuing.length_limit => return Arrival::QueueFull,
            Some(_) => {}
        }

        let id = self.next_id;
        self.next_id += 1;
        self.requests.insert(id, Entry { demand, queue: index, arrived: now, started: None, data });

        if let Some(index) = index {
            // An idle queue gets no credit for the time that it was idle.
            let new_queue = || Queue { next_dispatch: self.virtual_time, ..Queue::default() };
            let queue = self.queues.entry(index).or_insert_with(new_queue);
            if !can_start {
                queue.waiting.push_back(id);
            }
        }

        if can_start {
            self.start(id, now);
            return Arrival::Executing(id);
        }

        self.waiting_seats += demand.seats;
        Arrival::Waiting { id, queue_length: queue_length + 1 }
    }

    /// Removes a request that completed or stopped waiting. Call [`Self::dispatch_next`]
    /// afterwards.
    pub(super) fn remove(&mut self, id: RequestId, now: Duration) -> Option<Entry<T>> {
        self.advance_virtual_time(now);
        let entry = self.requests.remove(&id)?;
        let Demand { owner, seats, deferred_work, .. } = entry.demand;
        let queue = entry.queue.and_then(|index| self.queues.get_mut(&index));

        if let Some(started) = entry.started {
            if let Some(queue) = queue {
                let error = now.saturating_sub(started).as_secs_f64() - ESTIMATED_EXECUTION_SECONDS;
                queue.next_dispatch += f64::from(seats) * error + deferred_work;
                queue.executing -= 1;
                queue.executing_seats -= seats;
            }

            self.executing_seats -= seats;
            let remaining = self.seats_by_owner.remove(&owner).unwrap_or(0).saturating_sub(seats);
            if remaining > 0 {
                self.seats_by_owner.insert(owner, remaining);
            }
        } else {
            queue.into_iter().for_each(|queue| queue.waiting.retain(|other| *other != id));
            self.waiting_seats -= seats;
        }

        if let Some(index) = entry.queue
            && self.queues.get(&index).is_some_and(|q| q.waiting.is_empty() && q.executing == 0)
        {
            self.queues.remove(&index);
        }

        Some(entry)
    }

    /// Starts the waiting request that is due next, if it fits. Call it until it returns `None`.
    pub(super) fn dispatch_next(&mut self, now: Duration) -> Option<&mut Entry<T>> {
        self.is_reserving_seats = false;
        if self.waiting_seats == 0 {
            return None;
        }

        let candidates = self.queues.iter().filter_map(|(index, queue)| {
            let demand = self.requests.get(queue.waiting.front()?)?.demand;
            let finish =
                queue.next_dispatch + f64::from(demand.seats) * ESTIMATED_EXECUTION_SECONDS;
            self.is_owner_within_limit(demand.owner).then_some((*index, demand.seats, finish))
        });
        let (index, seats, _) = candidates.min_by(|(.., a), (.., b)| a.total_cmp(b))?;

        if !self.has_seats_for(seats) {
            self.is_reserving_seats = true;
            return None;
        }

        let queue = self.queues.get_mut(&index)?;
        let id = queue.waiting.pop_front()?;

        // A queue that was held back must not save up credit and then monopolize the level.
        queue.next_dispatch = queue.next_dispatch.max(self.virtual_time);
        self.waiting_seats -= seats;
        self.start(id, now)
    }

    fn start(&mut self, id: RequestId, now: Duration) -> Option<&mut Entry<T>> {
        let entry = self.requests.get_mut(&id)?;
        let Demand { owner, seats, .. } = entry.demand;
        entry.started = Some(now);

        self.executing_seats += seats;
        *self.seats_by_owner.entry(owner).or_default() += seats;

        if let Some(queue) = entry.queue.and_then(|index| self.queues.get_mut(&index)) {
            queue.executing += 1;
            queue.executing_seats += seats;
            queue.next_dispatch += f64::from(seats) * ESTIMATED_EXECUTION_SECONDS;
        }

        Some(entry)
    }

    /// An idle level takes any request, even one that is wider than the level.
    fn has_seats_for(&self, seats: u32) -> bool {
        self.executing_seats == 0 || self.executing_seats + seats <= self.seat_limit
    }

    fn is_owner_within_limit(&self, owner: u64) -> bool {
        let free = self.seat_limit.saturating_sub(self.executing_seats);
        let limit = free.saturating_mul(OWNER_SEATS_PER_FREE_SEAT);
        self.seats_by_owner.get(&owner).is_none_or(|held| *held < limit)
    }

    /// Returns the shortest queue in the flow's hand.
    fn choose_queue(&self, queuing: Queuing, flow: u64) -> usize {
        let hand_size = queuing.hand_size.min(queuing.queues);
        let mut rng = SmallRng::seed_from_u64(flow);
        let hand = rand::seq::index::sample(&mut rng, queuing.queues, hand_size);

        let length = |index: &usize| self.queues.get(index).map_or(0, |queue| queue.waiting.len());
        hand.iter().min_by_key(length).unwrap_or(0)
    }

    fn advance_virtual_time(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.virtual_time_updated).as_secs_f64();
        self.virtual_time_updated = self.virtual_time_updated.max(now);

        // Starting again from zero keeps the floating-point precision.
        self.virtual_time = match self.queues.len() {
            0 => 0.0,
            active => self.virtual_time + elapsed * f64::from(self.executing_seats) / active as f64,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUING: Queuing = Queuing { queues: 128, hand_size: 2, length_limit: 50 };

    fn demand(flow: u64, seats: u32) -> Demand {
        Demand { flow, owner: flow, seats, deferred_work: 0.0 }
    }

    fn executing(set: &QueueSet<()>) -> Vec<(RequestId, &Entry<()>)> {
        let started = set.requests.iter().filter(|(_, entry)| entry.started.is_some());
        started.map(|(id, entry)| (*id, entry)).collect()
    }

    /// A client that keeps `concurrency` requests of the same duration outstanding.
    struct Load {
        demand: Demand,
        concurrency: usize,
        duration_ms: u64,
    }

    /// Runs for 20 simulated seconds, and returns each flow's completed requests.
    fn simulate<const N: usize>(seats: u32, loads: [Load; N]) -> [u64; N] {
        let mut set = QueueSet::new(seats, Some(QUEUING));
        let mut completed = [0; N];
        for load in &loads {
            for _ in 0..load.concurrency {
                set.arrive(load.demand, (), Duration::ZERO);
            }
        }

        for now in (1..20_000).map(Duration::from_millis) {
            let mut done: Vec<(RequestId, usize)> = executing(&set)
                .into_iter()
                .filter_map(|(id, entry)| {
                    let flow = entry.demand.flow as usize;
                    let end = entry.started? + Duration::from_millis(loads[flow].duration_ms);
                    (end <= now).then_some((id, flow))
                })
                .collect();
            done.sort_unstable();

            for (id, flow) in done {
                completed[flow] += 1;
                set.remove(id, now).unwrap();
                while set.dispatch_next(now).is_some() {}
                set.arrive(loads[flow].demand, (), now);
                while set.dispatch_next(now).is_some() {}
                assert!(set.executing_seats <= seats);
            }
        }

        completed
    }

    #[test]
    fn flows_get_equal_seat_time_whatever_their_concurrency_duration_and_width() {
        let [many, slow, wide] = simulate(
            6,
            [
                Load { demand: demand(0, 1), concurrency: 90, duration_ms: 10 },
                Load { demand: demand(1, 1), concurrency: 20, duration_ms: 40 },
                Load { demand: demand(2, 3), concurrency: 20, duration_ms: 10 },
            ],
        );

        let seat_ms = [many * 10, slow * 40, wide * 30];
        let least = *seat_ms.iter().min().unwrap();
        let most = *seat_ms.iter().max().unwrap();
        assert!(least > 20_000 && most < 2 * least, "{seat_ms:?}");
    }

    #[test]
    fn writes_with_many_watchers_get_a_smaller_share() {
        let watched = Demand { deferred_work: 0.04, ..demand(1, 1) };
        let [plain, watched] = simulate(
            2,
            [
                Load { demand: demand(0, 1), concurrency: 20, duration_ms: 10 },
                Load { demand: watched, concurrency: 20, duration_ms: 10 },
            ],
        );
        assert!(plain > 2 * watched && watched > 0, "{plain} {watched}");
    }

    #[test]
    fn owner_with_stuck_requests_leaves_seats_for_others() {
        let mut set = QueueSet::new(100, Some(QUEUING));

        // Enough flows to fill every queue.
        let arrivals: Vec<Arrival> = (0..20_000)
            .map(|flow| set.arrive(Demand { owner: 7, ..demand(flow, 1) }, (), Duration::ZERO))
            .collect();
        assert_eq!(set.executing_seats, 80);
        assert_eq!(set.waiting_seats, 128 * 50);
        assert_eq!(arrivals.last(), Some(&Arrival::QueueFull));

        assert!(set.dispatch_next(Duration::ZERO).is_none());
        assert!(matches!(set.arrive(demand(1, 1), (), Duration::ZERO), Arrival::Executing(_)));
    }

    #[test]
    fn level_without_queues_rejects_and_always_admits_one_request() {
        let mut set = QueueSet::new(0, None);
        let Arrival::Executing(id) = set.arrive(demand(0, 5), (), Duration::ZERO) else { panic!() };
        assert_eq!(set.arrive(demand(1, 1), (), Duration::ZERO), Arrival::NoSeat);

        set.remove(id, Duration::ZERO);
        assert!(matches!(set.arrive(demand(1, 1), (), Duration::ZERO), Arrival::Executing(_)));
    }

    #[test]
    fn removed_requests_leave_no_state() {
        let mut set = QueueSet::new(2, Some(QUEUING));
        for flow in 0..10 {
            let _arrival = set.arrive(demand(flow, 1), (), Duration::ZERO);
        }
        set.set_queuing(None);

        for id in [9, 0, 3, 1, 2, 4, 8, 5, 6, 7] {
            set.remove(id, Duration::ZERO).unwrap();
            while set.dispatch_next(Duration::ZERO).is_some() {}
        }

        assert_eq!(set.demanded_seats(), 0);
        assert!(set.queues.is_empty() && set.seats_by_owner.is_empty());
    }
}
