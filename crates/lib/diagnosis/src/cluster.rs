//! The view of the cluster that rules work with. It reads objects when a rule first needs them,
//! indexes them, and records the reads that failed.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::time::human_duration;
use jiff::Timestamp;
use k8s_openapi::Resource;
use k8s_openapi::api::core::v1 as core;
use kinds::Problem;
use kinds::problem::{FailingRoute, ProblemSpec};
use kinds::route_traffic::RouteFailure;

use crate::collection::Collection;
use crate::finding::{Assessment, Finding, MAX_FINDINGS};
use crate::object::{GroupKind, Labels, Object, ObjectJson, ObjectRef};
use crate::reader::{
    Change, ClusterReader, ContainerLog, REJECTED_WRITE_REASON, ReadError, SchedulingExplanation,
    ServedKind,
};
use crate::text;

/// Maximum estimated memory of the parsed metadata and cached findings of one diagnosis.
const MAX_MEMORY_BYTES: usize = 256 << 20;

/// The memory that a cached finding is assumed to take, and that each affected object adds.
const FINDING_BYTES: usize = 4096;
const AFFECTED_OBJECT_BYTES: usize = 256;

/// Maximum length of a chain of references.
const MAX_DEPTH: usize = 16;

/// Maximum number of logs, of scheduling explanations and of socket lists that one diagnosis
/// requests.
const MAX_REMOTE_READS: usize = 20;

/// Maximum number of failed reads that are reported.
const MAX_UNCHECKED: usize = 20;

/// Requests count as still failing for this long after the last one did.
const ONGOING_SECONDS: i64 = 20;

/// A threshold of time is noticed at most this fraction of it late.
const LATENESS_DIVISOR: u32 = 8;

/// Assesses an object of any kind.
pub(crate) type Rule = fn(&CachedCluster, &Object) -> Assessment;

/// The result of looking up one object.
#[derive(Debug, Clone)]
pub(crate) enum Lookup {
    Found(Rc<Object>),
    Missing,
    /// The object may or may not exist. A rule must not claim either.
    Unreadable,
}

impl Lookup {
    pub(crate) fn found(self) -> Option<Rc<Object>> {
        match self {
            Self::Found(object) => Some(object),
            Self::Missing | Self::Unreadable => None,
        }
    }

    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, Self::Missing)
    }
}

/// The result of one list request, by namespace.
type ListResult = Result<Rc<BTreeMap<String, Collection>>, ReadError>;

/// An Event about an object. Displays as one line of evidence.
#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) is_warning: bool,
    /// The part of the object, such as `spec.containers{web}`.
    pub(crate) field_path: String,
    pub(crate) last_seen: Timestamp,
    pub(crate) age_seconds: i64,
    count: i32,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let repeats = if self.count > 1 { format!(", x{}", self.count) } else { String::new() };
        let age = human_duration(self.age_seconds.max(0));
        write!(f, "{} ({age} ago{repeats}): {}", self.reason, self.message.trim())
    }
}

/// Identifies the runs of a container that are alike, so that one log stands for all replicas.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct LogKey {
    /// The pod's controller, or else the pod.
    pub(crate) controller: ObjectRef,
    pub(crate) container: String,
    /// `None` for a run that has not exited.
    pub(crate) exit_code: Option<i32>,
}

/// What happens to the findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// They are shown to the user who asked.
    Show,
    /// They are stored and sent elsewhere, so they must not quote logs.
    Record,
}

/// The last failure of each Service of a route, newest first.
type RouteFailures = Rc<BTreeMap<ObjectRef, Vec<RouteFailure>>>;

/// Why the requests for a host name, a wildcard or any host (the empty name) are denied.
pub(crate) type HostDenials = HashMap<String, Rc<Finding>>;

/// A lazily read view of a cluster, for the duration of one diagnosis.
pub(crate) struct CachedCluster<'a> {
    reader: &'a dyn ClusterReader,
    rule: Rule,
    now: Timestamp,
    /// The time until a rule that has read the clock may decide otherwise.
    valid_for: Cell<Duration>,
    pub(crate) purpose: Purpose,
    route_failures: RefCell<HashMap<String, RouteFailures>>,
    has_skipped_objects: Cell<bool>,
    lists: RefCell<HashMap<(GroupKind, String), ListResult>>,
    lookups: RefCell<HashMap<ObjectRef, Lookup>>,
    deleted_pods: RefCell<HashMap<ObjectRef, Rc<Object>>>,
    explanations: RefCell<HashMap<ObjectRef, SchedulingExplanation>>,
    logs: RefCell<HashMap<LogKey, Rc<str>>>,
    interpretations: RefCell<HashMap<LogKey, Option<Finding>>>,
    sockets: RefCell<HashMap<ObjectRef, Option<Vec<SocketAddr>>>>,
    host_denials: RefCell<HashMap<String, Rc<HostDenials>>>,
    assessments: RefCell<HashMap<ObjectRef, Assessment>>,
    /// The objects that are being assessed, outermost first.
    stack: RefCell<Vec<ObjectRef>>,
    memory_bytes: Cell<usize>,
    unchecked: RefCell<BTreeSet<String>>,
}

impl<'a> CachedCluster<'a> {
    pub(crate) fn new(reader: &'a dyn ClusterReader, rule: Rule, now: Timestamp) -> Self {
        Self {
            reader,
            rule,
            now,
            valid_for: Cell::new(Duration::MAX),
            purpose: Purpose::Show,
            route_failures: RefCell::default(),
            has_skipped_objects: Cell::default(),
            lists: RefCell::default(),
            lookups: RefCell::default(),
            deleted_pods: RefCell::default(),
            explanations: RefCell::default(),
            logs: RefCell::default(),
            interpretations: RefCell::default(),
            sockets: RefCell::default(),
            host_denials: RefCell::default(),
            assessments: RefCell::default(),
            stack: RefCell::default(),
            memory_bytes: Cell::default(),
            unchecked: RefCell::default(),
        }
    }

    pub(crate) fn with_purpose(self, purpose: Purpose) -> Self {
        Self { purpose, ..self }
    }

    /// Returns whether the limits on time or memory may have hidden a finding.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.has_skipped_objects.get() || self.is_exhausted()
    }

    pub(crate) fn is_ongoing(&self, failure: &RouteFailure) -> bool {
        self.seconds_since(failure.last_time.0) <= ONGOING_SECONDS
    }

    /// Returns the routes whose requests fail. An empty `namespace` selects all.
    pub(crate) fn route_failures(&self, namespace: &str) -> RouteFailures {
        let read = || {
            let reports = self.reader.traffic(namespace).unwrap_or_default();
            let mut successes = BTreeMap::new();
            let mut failing = Vec::new();
            for traffic in reports {
                if let Some(failure) = traffic.failure {
                    failing.push(FailingRoute { route: traffic.route, failure });
                    continue;
                }

                let of_services = traffic
                    .service_success_times
                    .into_iter()
                    .map(|(name, time)| (Some(name), time));
                for (service, time) in
                    of_services.chain(traffic.last_success_time.map(|time| (None, time)))
                {
                    let latest = successes.entry((traffic.route.clone(), service)).or_insert(time);
                    *latest = time.max(*latest);
                }
            }

            // A host that has lost the site's address never sees the repair.
            let is_repaired = |FailingRoute { route, failure }: &FailingRoute| {
                successes.get(&(route.clone(), failure.service.clone())) > Some(&failure.last_time)
            };
            failing.retain(|failing| self.is_ongoing(&failing.failure) || !is_repaired(failing));
            failing.sort_by_key(|failing| failing.failure.last_time);

            // The hosts forget a failure after some minutes without visitors, and when they restart.
            let recorded = self.recorded_routes(namespace).filter(|failing| !is_repaired(failing));
            let mut by_route = BTreeMap::<ObjectRef, Vec<RouteFailure>>::new();
            for FailingRoute { route, failure } in recorded.chain(failing) {
                let failures = by_route.entry(route.into()).or_default();
                failures.retain(|older| older.service != failure.service);
                failures.insert(0, failure);
            }
            Rc::new(by_route)
        };
        self.route_failures.borrow_mut().entry(namespace.to_owned()).or_insert_with(read).clone()
    }

    /// Returns whether a route has had requests in the last minutes.
    pub(crate) fn has_visitors(&self, route: &ObjectRef) -> bool {
        let reports = self.reader.traffic(&route.namespace).unwrap_or_default();
        reports
            .into_iter()
            .any(|traffic| traffic.requests > 0 && ObjectRef::from(traffic.route) == *route)
    }

    /// Returns the routes whose failed requests keep a Problem open.
    pub(crate) fn recorded_routes(&self, namespace: &str) -> impl Iterator<Item = FailingRoute> {
        let problems = self.list_if_allowed(&GroupKind::of::<Problem>(), namespace);
        problems.into_iter().filter_map(|problem| {
            let failing = problem.spec::<ProblemSpec>().failing_route?;
            (failing.route.namespace == problem.namespace()).then_some(failing)
        })
    }

    /// Returns the Events of [`ClusterReader::rejected_writes`].
    pub(crate) fn rejected_writes(&self, namespace: &str) -> Vec<Rc<Object>> {
        let kind = GroupKind::of::<core::Event>();
        let events = self.reader.rejected_writes(namespace).unwrap_or_else(|error| {
            self.record_failed_read(&kind, namespace, &error);
            Vec::new()
        });
        events.into_iter().filter_map(|json| self.parse(&kind, Arc::new(json)).ok()).collect()
    }

    pub(crate) fn are_writes_stalled(&self) -> bool {
        self.reader.are_writes_stalled()
    }

    pub(crate) fn kinds(&self) -> Vec<ServedKind> {
        self.reader.kinds()
    }

    /// Returns how long the findings hold if no object changes.
    pub(crate) fn valid_for(&self) -> Duration {
        self.valid_for.get()
    }

    fn expire_within(&self, duration: Duration) {
        self.valid_for.update(|valid_for| valid_for.min(duration));
    }

    /// Returns the time. Findings that depend on it hold only for this moment.
    pub(crate) fn now(&self) -> Timestamp {
        self.expire_within(Duration::ZERO);
        self.now
    }

    /// Returns the time, for findings that hold until the next of `deadlines`.
    pub(crate) fn now_until(&self, deadlines: impl Iterator<Item = Timestamp>) -> Timestamp {
        for deadline in deadlines.filter(|deadline| *deadline >= self.now) {
            self.expire_within(deadline.duration_since(self.now).unsigned_abs());
        }
        self.now
    }

    /// Returns whether fewer than `seconds` have passed since `time`. Findings that depend on it
    /// hold until that changes.
    pub(crate) fn is_within(&self, time: Timestamp, seconds: i64) -> bool {
        let remaining = seconds - (self.now.as_second() - time.as_second());
        if remaining > 0 {
            self.expire_within(Duration::from_secs(remaining.unsigned_abs()));
        }
        remaining > 0
    }

    pub(crate) fn is_younger_than(&self, object: &Object, seconds: i64) -> bool {
        self.is_within(object.metadata.creation_timestamp, seconds)
    }

    /// Returns the seconds since `time`. Findings that depend on it hold for a fraction of them, so
    /// prefer [`Self::is_within`].
    pub(crate) fn seconds_since(&self, time: Timestamp) -> i64 {
        self.expire_within(self.now.duration_since(time).unsigned_abs() / LATENESS_DIVISOR);
        self.now.as_second() - time.as_second()
    }

    pub(crate) fn age_seconds(&self, object: &Object) -> i64 {
        self.seconds_since(object.metadata.creation_timestamp)
    }

    /// Returns `5m ago`.
    pub(crate) fn ago(&self, time: Timestamp) -> String {
        format!("{} ago", human_duration(self.seconds_since(time).max(0)))
    }

    /// Returns whether the diagnosis is out of time or memory, and if so records that.
    pub(crate) fn is_exhausted(&self) -> bool {
        let error = if self.memory_bytes.get() > MAX_MEMORY_BYTES {
            ReadError::TooLarge
        } else if self.reader.is_cancelled() {
            ReadError::TimedOut
        } else {
            return false;
        };

        self.unchecked.borrow_mut().insert(format!("the remaining objects: {error}"));
        true
    }

    /// Assesses an object, and puts it at the start of the path of each finding.
    pub(crate) fn assess(&self, reference: &ObjectRef) -> Assessment {
        if self.is_exhausted() {
            return Assessment::unknown("not checked");
        }
        if let Some(assessment) = self.assessments.borrow().get(reference) {
            return assessment.clone();
        }

        // References can form a cycle, as when a webhook intercepts the creation of its own pods.
        if self.stack.borrow().contains(reference) || self.stack.borrow().len() >= MAX_DEPTH {
            return Assessment::unknown("not checked");
        }
        let Some(object) = self.get(reference).found() else {
            return Assessment::unknown("cannot be read");
        };

        self.stack.borrow_mut().push(reference.clone());
        let mut assessment = (self.rule)(self, &object);
        self.stack.borrow_mut().pop();

        assessment.findings =
            assessment.findings.into_iter().map(|f| f.affecting(reference)).collect();
        for finding in &assessment.findings {
            self.account(FINDING_BYTES + AFFECTED_OBJECT_BYTES * finding.affected.len());
        }

        self.assessments.borrow_mut().insert(reference.clone(), assessment.clone());
        assessment
    }

    /// Returns the findings of an object that the one being assessed depends on.
    pub(crate) fn follow(&self, reference: &ObjectRef) -> Vec<Finding> {
        self.assess(reference).findings
    }

    /// Returns the merged findings of several objects.
    pub(crate) fn follow_all<'o>(
        &self,
        objects: impl IntoIterator<Item = &'o Rc<Object>>,
    ) -> Vec<Finding> {
        crate::finding::merge(objects.into_iter().flat_map(|object| self.follow(&object.reference)))
    }

    /// Returns the result of `find`, which runs once for each namespace.
    pub(crate) fn host_denials(
        &self,
        namespace: &str,
        find: impl FnOnce() -> HostDenials,
    ) -> Rc<HostDenials> {
        let known = self.host_denials.borrow().get(namespace).cloned();
        let denials = known.unwrap_or_else(|| Rc::new(find()));
        self.host_denials.borrow_mut().insert(namespace.to_owned(), denials.clone());
        denials
    }

    /// Lets rules treat a deleted pod, which was rebuilt from its template, like any other.
    pub(crate) fn add_deleted_pod(&self, pod: &serde_json::Value) -> Option<Rc<Object>> {
        let json = pod.to_string();
        self.account(json.len());

        let pod =
            self.parse(&GroupKind::of::<core::Pod>(), Arc::new(bytes::Bytes::from(json))).ok()?;
        self.deleted_pods.borrow_mut().insert(pod.reference.clone(), pod.clone());
        Some(pod)
    }

    pub(crate) fn is_deleted_pod(&self, pod: &ObjectRef) -> bool {
        self.deleted_pods.borrow().contains_key(pod)
    }

    pub(crate) fn get(&self, reference: &ObjectRef) -> Lookup {
        if let Some(pod) = self.deleted_pods.borrow().get(reference) {
            return Lookup::Found(pod.clone());
        }
        if let Some(Ok(list)) = self.cached_list(&reference.kind, &reference.namespace) {
            let object =
                list.get(&reference.namespace).and_then(|c| c.by_name.get(&reference.name));
            return object.cloned().map_or(Lookup::Missing, Lookup::Found);
        }
        if let Some(lookup) = self.lookups.borrow().get(reference) {
            return lookup.clone();
        }

        let read = self.reader.get(reference);
        let read = read
            .and_then(|json| json.map(|j| self.parse(&reference.kind, Arc::new(j))).transpose());
        let lookup = match read {
            Ok(object) => object.map_or(Lookup::Missing, Lookup::Found),
            Err(error) => {
                self.record_failed_read(&reference.kind, &reference.namespace, &error);
                Lookup::Unreadable
            }
        };

        self.lookups.borrow_mut().insert(reference.clone(), lookup.clone());
        lookup
    }

    /// Looks for an object that only refines a diagnosis, so that a failure is not worth reporting.
    pub(crate) fn exists_if_allowed(&self, reference: &ObjectRef) -> bool {
        match self.lookups.borrow().get(reference) {
            Some(lookup) => matches!(lookup, Lookup::Found(_)),
            None => matches!(self.reader.get(reference), Ok(Some(_))),
        }
    }

    /// Lists objects by namespace and name. Returns `None`, and records it, if that fails.
    pub(crate) fn list<K: Resource>(&self, namespace: &str) -> Option<Vec<Rc<Object>>> {
        self.list_kind(&GroupKind::of::<K>(), namespace)
    }

    pub(crate) fn list_kind(&self, kind: &GroupKind, namespace: &str) -> Option<Vec<Rc<Object>>> {
        let objects = self.try_list(kind, namespace);
        objects.inspect_err(|error| self.record_failed_read(kind, namespace, error)).ok()
    }

    /// Lists objects that only refine a diagnosis, so that a failure is not worth reporting.
    pub(crate) fn list_if_allowed(&self, kind: &GroupKind, namespace: &str) -> Vec<Rc<Object>> {
        self.try_list(kind, namespace).unwrap_or_default()
    }

    /// Returns the objects of kind `K` that `owner` owns.
    pub(crate) fn owned<K: Resource>(&self, owner: &Object) -> Option<Vec<Rc<Object>>> {
        self.select(&GroupKind::of::<K>(), owner.namespace(), &|objects| objects.children(owner))
    }

    /// Returns the objects of kind `K` that have all of the `labels`.
    pub(crate) fn labelled<K: Resource>(
        &self,
        namespace: &str,
        labels: &Labels,
    ) -> Option<Vec<Rc<Object>>> {
        self.select(&GroupKind::of::<K>(), namespace, &|objects| objects.labelled(labels))
    }

    /// Returns what `find` finds in a namespace, or in all if that is empty.
    fn select(
        &self,
        kind: &GroupKind,
        namespace: &str,
        find: &dyn Fn(&Collection) -> Vec<Rc<Object>>,
    ) -> Option<Vec<Rc<Object>>> {
        let list = self.read_list(kind, namespace);
        let list =
            list.inspect_err(|error| self.record_failed_read(kind, namespace, error)).ok()?;

        Some(match namespace {
            "" => list.values().flat_map(find).collect(),
            namespace => list.get(namespace).map(find).unwrap_or_default(),
        })
    }

    /// Returns an object's Events, most recent first. Those of rejected writes have their own rule.
    pub(crate) fn events(&self, object: &Object) -> Vec<Event> {
        let convert = |object: Rc<Object>| {
            let event: core::Event = object.field(&[]);
            let series = event.series.unwrap_or_default();
            let last_seen = (series.last_observed_time.map(|time| time.0))
                .or(event.last_timestamp.map(|time| time.0))
                .unwrap_or(object.metadata.creation_timestamp);

            Event {
                reason: text::truncate(event.reason.unwrap_or_default()),
                message: text::truncate(event.message.unwrap_or_default()),
                is_warning: event.type_.as_deref() == Some("Warning"),
                field_path: event.involved_object.field_path.unwrap_or_default(),
                last_seen,
                age_seconds: self.seconds_since(last_seen),
                count: series.count.or(event.count).unwrap_or(1),
            }
        };

        // Names end with the creation time, which orders the Events of one second.
        let events = self.owned::<core::Event>(object).unwrap_or_default();
        let mut events: Vec<Event> = events.into_iter().rev().map(convert).collect();
        events.retain(|event| event.reason != REJECTED_WRITE_REASON);
        events.sort_by_key(|event| Reverse(event.last_seen));
        events
    }

    pub(crate) fn last_event(&self, object: &Object, reasons: &[&str]) -> Option<Event> {
        self.events(object).into_iter().find(|event| reasons.contains(&event.reason.as_str()))
    }

    pub(crate) fn last_warning(&self, object: &Object) -> Option<Event> {
        self.events(object).into_iter().find(|event| event.is_warning)
    }

    /// Returns the scheduler's explanation, or an empty one. Replicas share an explanation.
    pub(crate) fn explain_scheduling(&self, pod: &Object) -> SchedulingExplanation {
        let key = pod.controller().unwrap_or_else(|| pod.reference.clone());
        let mut explanations = self.explanations.borrow_mut();

        if !explanations.contains_key(&key) && explanations.len() < MAX_REMOTE_READS {
            let explanation = self.reader.explain_scheduling(&pod.reference);
            if let Err(error) = &explanation {
                self.record(format!("the scheduler's view of each node (pods/why): {error}"));
            }
            explanations.insert(key.clone(), explanation.unwrap_or_default());
        }

        explanations.get(&key).cloned().unwrap_or_default()
    }

    /// Returns the latest changes that users made to an object, newest first, if they are readable.
    pub(crate) fn changes(&self, object: &ObjectRef) -> Option<Vec<Change>> {
        let changes = self.reader.changes(object);

        // The rules have reported the objects that the user may not read.
        if let Some(error) = changes.as_ref().err().filter(|error| **error != ReadError::Forbidden)
        {
            self.record(format!("recent changes: {error}"));
        }
        changes.ok()
    }

    fn log_or_empty(&self, log: &ContainerLog, tail: Result<String, ReadError>) -> String {
        tail.inspect_err(|error| self.record(format!("logs in {}: {error}", log.pod.namespace)))
            .unwrap_or_default()
    }

    fn read_log(&self, log: &ContainerLog) -> String {
        self.log_or_empty(log, self.reader.log_tail(log))
    }

    /// Reads the log of a run that has exited. The node may have created the next container, which has
    /// no log yet, and which the pod's status does not show.
    fn read_exit_log(&self, log: &ContainerLog) -> String {
        let mut tail = self.reader.log_tail(log);
        if !log.previous && matches!(tail.as_deref(), Ok("") | Err(ReadError::Failed(_))) {
            tail = self.reader.log_tail(&ContainerLog { previous: true, ..log.clone() }).or(tail);
        }
        self.log_or_empty(log, tail)
    }

    /// Returns the end of a log, or nothing.
    pub(crate) fn shared_log(&self, key: LogKey, log: &ContainerLog) -> Rc<str> {
        let mut logs = self.logs.borrow_mut();

        if !logs.contains_key(&key) && logs.len() >= MAX_REMOTE_READS {
            self.record(format!(
                "the logs of failed containers after the first {MAX_REMOTE_READS}"
            ));
            return Rc::default();
        }

        let read = if key.exit_code.is_some() { Self::read_exit_log } else { Self::read_log };
        logs.entry(key).or_insert_with(|| read(self, log).into()).clone()
    }

    /// Returns all logs that the rules have read.
    pub(crate) fn read_logs(&self) -> Vec<Rc<str>> {
        self.logs.borrow().values().cloned().collect()
    }

    /// Interprets a log once for all replicas.
    pub(crate) fn interpretation(
        &self,
        key: LogKey,
        interpret: impl FnOnce() -> Option<Finding>,
    ) -> Option<Finding> {
        if let Some(finding) = self.interpretations.borrow().get(&key) {
            return finding.clone();
        }

        let finding = interpret();
        self.account(FINDING_BYTES);
        self.interpretations.borrow_mut().insert(key, finding.clone());
        finding
    }

    /// Returns the TCP sockets on which a pod listens, if they can be read.
    pub(crate) fn listening_sockets(&self, pod: &Object) -> Option<Vec<SocketAddr>> {
        let mut all = self.sockets.borrow_mut();
        if !all.contains_key(&pod.reference) && all.len() >= MAX_REMOTE_READS {
            self.record(format!("the listening ports of pods after the first {MAX_REMOTE_READS}"));
            return None;
        }

        // A simulated node cannot list them.
        let read = || match self.reader.listening_sockets(&pod.reference) {
            Err(ReadError::Failed(_)) => None,
            read => read
                .inspect_err(|error| {
                    self.record(format!(
                        "listening ports in {} (pods/log): {error}",
                        pod.namespace()
                    ))
                })
                .ok(),
        };
        all.entry(pod.reference.clone()).or_insert_with(read).clone()
    }

    /// Prepares the final findings for the caller by adding their logs.
    pub(crate) fn complete(&self, findings: &mut [Finding]) {
        if findings.len() >= MAX_FINDINGS {
            self.record(format!("problems after the first {MAX_FINDINGS}"));
        }

        let logs = findings.iter_mut().filter_map(|finding| Some((finding.log.take()?, finding)));
        for (log, finding) in logs.take(MAX_REMOTE_READS) {
            *finding = finding.clone().log_tail(&self.read_log(&log), None);
        }
    }

    pub(crate) fn into_unchecked(self) -> Vec<String> {
        self.unchecked.into_inner().into_iter().collect()
    }

    fn try_list(&self, kind: &GroupKind, namespace: &str) -> Result<Vec<Rc<Object>>, ReadError> {
        let list = self.read_list(kind, namespace)?;
        let collections = match namespace {
            "" => list.values().collect(),
            namespace => Vec::from_iter(list.get(namespace)),
        };

        Ok(collections.iter().flat_map(|c| c.by_name.values().cloned()).collect())
    }

    /// Returns an earlier list that covers the namespace.
    fn cached_list(&self, kind: &GroupKind, namespace: &str) -> Option<ListResult> {
        let lists = self.lists.borrow();
        let cluster_wide = lists.get(&(kind.clone(), String::new())).filter(|list| list.is_ok());
        cluster_wide.or_else(|| lists.get(&(kind.clone(), namespace.to_owned()))).cloned()
    }

    fn read_list(&self, kind: &GroupKind, namespace: &str) -> ListResult {
        // A rule that loops over lists ends quickly once they all fail.
        if self.reader.is_cancelled() {
            return Err(ReadError::TimedOut);
        }
        if let Some(list) = self.cached_list(kind, namespace) {
            return list;
        }

        let list = self.reader.list(kind, namespace).and_then(|items| {
            let mut list: BTreeMap<String, Collection> = BTreeMap::new();
            for json in items {
                let object = self.parse(kind, json)?;
                let collection = list.entry(object.namespace().to_owned()).or_default();
                collection.by_name.insert(object.name().to_owned(), object);
            }
            Ok(Rc::new(list))
        });

        self.lists.borrow_mut().insert((kind.clone(), namespace.to_owned()), list.clone());
        list
    }

    fn parse(&self, kind: &GroupKind, json: Arc<dyn ObjectJson>) -> Result<Rc<Object>, ReadError> {
        if self.memory_bytes.get() > MAX_MEMORY_BYTES {
            return Err(ReadError::TooLarge);
        }

        let object = Object::new(kind, json);
        self.account(object.size_estimate());
        Ok(Rc::new(object))
    }

    fn account(&self, bytes: usize) {
        self.memory_bytes.set(self.memory_bytes.get() + bytes);
    }

    fn record_failed_read(&self, kind: &GroupKind, namespace: &str, error: &ReadError) {
        if matches!(error, ReadError::TimedOut | ReadError::TooLarge) {
            self.has_skipped_objects.set(true);
        }

        let kinds = text::plural(&kind.kind);
        self.record(match namespace {
            "" => format!("{kinds}: {error}"),
            namespace => format!("{kinds} in {namespace}: {error}"),
        });
    }

    /// Reports something as not checked.
    pub(crate) fn record(&self, description: String) {
        let mut unchecked = self.unchecked.borrow_mut();
        if unchecked.len() < MAX_UNCHECKED {
            unchecked.insert(text::truncate(description));
        }
    }
}
