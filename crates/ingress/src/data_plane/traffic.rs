//! Observes what the visitors of each route get. The host agent puts that into its Host's status, from
//! which the diagnosis makes Problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use daemon::metrics::MetricSet;
use jiff::Timestamp;
use kinds::problem::ObjectName;
use kinds::route_traffic::{FailureKind, MAX_ROUTES, RouteFailure, RouteTraffic};
use parking_lot::Mutex;
use tokio::time::Instant;

mod urls;
mod window;

use super::request_body::RequestBody;
use crate::routing::Origin;
pub(super) use urls::Url;
use urls::UrlMemory;
use window::{Failures, Sample, Window};

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// A client that leaves sooner has changed its mind, and not lost its patience.
const ABANDONED_AFTER: Duration = Duration::from_millis(900);

/// A client has waited in vain once it has waited this many times as long as a response usually takes.
const PATIENCE_FACTOR: u32 = 2;

/// The most Services of one route that are also judged alone.
const MAX_SERVICES: usize = 16;

/// The most Services in the whole report, which must fit into a Host.
const MAX_REPORTED_SERVICES: usize = 2 * MAX_ROUTES;

/// The failures that a Service causes, and not the route's own settings.
const BACKEND_FAILURES: [FailureKind; 3] =
    [FailureKind::ServerError, FailureKind::Timeout, FailureKind::Truncated];

/// nginx's status for a request whose client has left.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The traffic of the Ingress controller of one process. Get it from the process's metrics registry.
#[derive(Clone, Default)]
pub struct Traffic(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    routes: BTreeMap<RouteId, RouteState>,
    urls: UrlMemory<RouteId>,
    report: Vec<RouteTraffic>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RouteId {
    kind: &'static str,
    /// `namespace/name`.
    key: Arc<str>,
}

#[derive(Default)]
struct RouteState {
    /// `None` has the requests that belong to no other entry.
    services: BTreeMap<Option<Arc<str>>, ServiceState>,
    window: Window,
    /// Whether the last sample found its visitors rejected.
    is_rejecting: bool,
}

/// The requests that a route sends to one Service.
#[derive(Default)]
struct ServiceState {
    counters: Arc<Counters>,
    failures: Failures,
    inconclusive: u32,
    window: Window,
    /// The ID of a URL.
    last_missing_item: Option<u64>,
    /// The latencies in `counters` that are not those of successes.
    other_latency_micros: u64,
    /// All successes of the earlier samples, and the sum of their latencies.
    successes: u64,
    success_latency_micros: u64,
}

/// What a response says about its route.
#[derive(Clone, Copy)]
enum Verdict {
    Success,
    /// A working site and a broken one can both give it.
    Inconclusive,
    Failure(FailureKind),
}

/// The requests since the last sample. A connection keeps these, so that a success takes no lock.
#[derive(Default)]
pub(super) struct Counters {
    requests: AtomicU32,
    latency_micros: AtomicU64,
    /// The successes whose body has failed afterwards.
    truncated: AtomicU32,
}

/// A request that has got its response.
pub(super) struct Outcome<'a> {
    pub(super) origin: Option<&'a Arc<Origin>>,
    /// The name of its rule's Service, unless that has several.
    pub(super) service: Option<&'a Arc<str>>,
    /// Only for a GET.
    pub(super) url: Option<Url<'a>>,
    /// Whether the request had credentials, or its route admits only some clients.
    pub(super) is_private: bool,
    pub(super) status: u16,
    pub(super) headers: &'a http::HeaderMap,
    pub(super) latency: Duration,
}

/// Counts a request as timed out if it is dropped before [`Self::finish`].
pub(super) struct Waiting<'a> {
    traffic: &'a Traffic,
    origin: Option<&'a Origin>,
    service: Option<&'a Arc<str>>,
    is_front_page: bool,
    body: RequestBody,
    started: Instant,
}

impl RouteId {
    fn of(origin: &Origin) -> Self {
        Self { kind: origin.kind, key: origin.key.clone() }
    }

    fn name(&self) -> ObjectName {
        let (namespace, name) = self.key.split_once('/').unwrap_or_default();
        let group =
            if self.kind == "Ingress" { "networking.k8s.io" } else { "gateway.networking.k8s.io" };
        ObjectName {
            group: group.into(),
            kind: self.kind.into(),
            namespace: namespace.into(),
            name: name.into(),
        }
    }
}

impl Outcome<'_> {
    fn redirects_to_https(&self, url: Url<'_>) -> bool {
        let location = self.headers.get(http::header::LOCATION);
        !url.is_https && location.is_some_and(|location| location.as_bytes().starts_with(b"https:"))
    }
}

impl Counters {
    pub(super) fn add_truncation(&self) {
        self.truncated.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn add(&self, latency: Duration) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.latency_micros
            .fetch_add(latency.as_micros().try_into().unwrap_or(0), Ordering::Relaxed);
    }
}

impl MetricSet for Traffic {
    fn register(_: &daemon::Metrics) -> Self {
        Self::default()
    }
}

impl State {
    /// Judges a 4xx for a URL that the same route used to serve.
    fn judge_rejection(&mut self, route: RouteId, url: Url<'_>, outcome: &Outcome<'_>) -> Verdict {
        // Time repairs no site.
        if self.routes.get(&route).is_some_and(|route| route.is_rejecting) {
            self.urls.prolong_success(url);
        }

        // An open tab keeps polling one item that was deleted.
        if matches!(outcome.status, 404 | 410) && url.names_an_item() {
            let item = self.urls.id(url);
            let previous = self.service(route, outcome.service).last_missing_item.replace(item);
            if previous.is_none_or(|previous| previous == item) {
                return Verdict::Inconclusive;
            }
        }
        Verdict::Failure(FailureKind::Rejected)
    }

    fn service(&mut self, route: RouteId, name: Option<&Arc<str>>) -> &mut ServiceState {
        let services = &mut self.routes.entry(route).or_default().services;
        let name = name.cloned();
        let has_room = services.len() < MAX_SERVICES || services.contains_key(&name);
        services.entry(if has_room { name } else { None }).or_default()
    }
}

impl ServiceState {
    fn count(&mut self, verdict: Verdict, status: u16, latency: Duration) -> Arc<Counters> {
        self.counters.add(latency);
        if !matches!(verdict, Verdict::Success) {
            self.other_latency_micros += u64::try_from(latency.as_micros()).unwrap_or(0);
        }

        match verdict {
            Verdict::Success => {}
            Verdict::Inconclusive => self.inconclusive += 1,
            Verdict::Failure(kind) => *self.failures.entry((kind, status)).or_default() += 1,
        }
        self.counters.clone()
    }

    /// Counts a request whose client has left. That is how a long poll ends, so it is a failure only
    /// if the Service is known to respond sooner.
    fn count_abandoned(&mut self, waited: Duration, is_front_page: bool) {
        let is_overdue = match self.success_latency_micros.checked_div(self.successes) {
            Some(usual) => waited >= Duration::from_micros(usual) * PATIENCE_FACTOR,
            None => is_front_page,
        };

        let verdict =
            if is_overdue { Verdict::Failure(FailureKind::Timeout) } else { Verdict::Inconclusive };
        self.count(verdict, CLIENT_CLOSED_REQUEST, waited);
    }

    fn take_sample(&mut self, now: Timestamp) -> Sample {
        let truncated = self.counters.truncated.swap(0, Ordering::Relaxed);
        if truncated > 0 {
            self.failures
                .insert((FailureKind::Truncated, http::StatusCode::OK.as_u16()), truncated);
        }

        let sample = Sample {
            time: now,
            // A slow response is cut off in a later sample than it began.
            requests: self.counters.requests.swap(0, Ordering::Relaxed).max(truncated),
            inconclusive: std::mem::take(&mut self.inconclusive),
            latency_micros: self.counters.latency_micros.swap(0, Ordering::Relaxed),
            failures: std::mem::take(&mut self.failures),
        };

        let other_micros = std::mem::take(&mut self.other_latency_micros);
        self.successes += sample.succeeded();
        self.success_latency_micros += sample.latency_micros.saturating_sub(other_micros);
        sample
    }
}

impl RouteState {
    /// Ends an interval, and returns what there is to report.
    fn sample(&mut self, now: Timestamp) -> Option<RouteTraffic> {
        let mut total = Sample { time: now, ..Sample::default() };
        self.services.retain(|_, service| {
            let sample = service.take_sample(now);
            total.add(&sample);
            service.window.push(sample);
            !service.window.is_empty() || Arc::strong_count(&service.counters) > 1
        });
        self.window.push(total);
        let mut summary = self.window.summary(now)?;

        for (name, service) in self.named_services() {
            if let Some(time) = service.window.last_success_time() {
                summary.service_success_times.insert(name.to_owned(), time.into());
            }
        }
        summary.failure = match summary.failure {
            Some(failure) => {
                Some(RouteFailure { service: self.worst_service(failure.kind), ..failure })
            }
            None => self.service_outage(now),
        };
        Some(summary)
    }

    fn named_services(&self) -> impl Iterator<Item = (&str, &ServiceState)> {
        self.services.iter().filter_map(|(name, service)| Some((name.as_deref()?, service)))
    }

    fn worst_service(&self, kind: FailureKind) -> Option<String> {
        if !BACKEND_FAILURES.contains(&kind) {
            return None;
        }

        let failing = self
            .services
            .iter()
            .filter_map(|(name, service)| Some((name, service.window.failure(kind)?)));
        let (name, _) = failing.max_by_key(|(_, failure)| (failure.last_time, failure.percent))?;
        name.as_deref().map(str::to_owned)
    }

    /// The many requests for a site's assets must not hide that all those for its API fail.
    fn service_outage(&self, now: Timestamp) -> Option<RouteFailure> {
        let outages = self.named_services().filter_map(|(name, service)| {
            let mut kinds = BACKEND_FAILURES.into_iter().chain([FailureKind::Rejected]);
            let outage = kinds.find_map(|kind| service.window.outage(kind))?;
            Some(RouteFailure { service: Some(name.to_owned()), ..outage })
        });
        outages
            .filter(|outage| window::is_recent(outage.last_time.0, now))
            .max_by_key(|outage| outage.last_time)
    }
}

impl Traffic {
    /// Returns the routes that had requests recently, failing ones first.
    #[must_use]
    pub fn report(&self) -> Vec<RouteTraffic> {
        self.0.lock().report.clone()
    }

    /// Counts a request. If it has succeeded, further ones like it can be added to the result.
    pub(super) fn record(&self, outcome: &Outcome<'_>) -> Option<Arc<Counters>> {
        let mut state = self.0.lock();
        let mut route = outcome.origin.map(|origin| RouteId::of(origin));

        let verdict = match (outcome.status, outcome.url) {
            (..300 | 304, url) => {
                let route = route?;
                if let Some(url) = url {
                    state.urls.remember_success(url, route.clone(), outcome.is_private);
                }
                let service = state.service(route, outcome.service);
                return Some(service.count(Verdict::Success, outcome.status, outcome.latency));
            }
            (300..400, Some(url)) => {
                let is_loop = state.urls.follow_redirect(url, outcome.headers);
                if is_loop {
                    Verdict::Failure(FailureKind::RedirectLoop)
                } else if outcome.redirects_to_https(url) {
                    Verdict::Inconclusive
                } else {
                    Verdict::Success
                }
            }
            (400..500, Some(url)) => match state.urls.former_route(url, outcome.status) {
                // Only the URL of a removed route or page is forgotten in time.
                Some(former) if route.as_ref() != Some(&former) => {
                    route = Some(former);
                    Verdict::Failure(FailureKind::Rejected)
                }
                Some(same) => state.judge_rejection(same, url, outcome),
                None => Verdict::Inconclusive,
            },
            // Any client can get 501 and 505 with an odd request.
            (300..500 | 501 | 505, _) => Verdict::Inconclusive,
            (504, _) => Verdict::Failure(FailureKind::Timeout),
            (500.., _) => Verdict::Failure(FailureKind::ServerError),
        };

        state.service(route?, outcome.service).count(verdict, outcome.status, outcome.latency);
        None
    }

    /// Starts to wait for the response of `origin`.
    pub(super) fn wait<'a>(
        &'a self,
        origin: Option<&'a Origin>,
        service: Option<&'a Arc<str>>,
        uri: &http::Uri,
        body: RequestBody,
        started: Instant,
    ) -> Waiting<'a> {
        let is_front_page = uri.path() == "/" && uri.query().is_none();
        Waiting { traffic: self, origin, service, is_front_page, body, started }
    }

    /// Updates the report. Call this at each [`SAMPLE_INTERVAL`].
    pub(super) fn sample(&self, now: Timestamp) {
        let mut state = self.0.lock();
        state.urls.set_time(now);

        let mut report = Vec::new();
        state.routes.retain(|id, route| {
            let summary = route.sample(now);
            let failure = summary.as_ref().and_then(|summary| summary.failure.as_ref());
            route.is_rejecting =
                failure.is_some_and(|failure| failure.kind == FailureKind::Rejected);
            report.extend(summary.map(|summary| RouteTraffic { route: id.name(), ..summary }));

            !route.services.is_empty()
        });
        state.report = fair_share(report);
    }
}

/// Keeps the first route of each namespace, then the second, and so on.
fn fair_share(mut routes: Vec<RouteTraffic>) -> Vec<RouteTraffic> {
    routes.sort_by_key(|route| (route.failure.is_none(), std::cmp::Reverse(route.requests)));

    let mut counts = BTreeMap::<String, usize>::new();
    let mut ranked = Vec::new();
    for route in routes {
        let count = counts.entry(route.route.namespace.clone()).or_default();
        *count += 1;
        ranked.push((*count, route));
    }

    ranked.sort_by_key(|(rank, route)| (route.failure.is_none(), *rank));
    let mut kept = Vec::from_iter(ranked.into_iter().take(MAX_ROUTES).map(|(_, route)| route));

    let mut services = 0;
    for route in &mut kept {
        services += route.service_success_times.len();
        if services > MAX_REPORTED_SERVICES {
            route.service_success_times.clear();
        }
    }
    kept
}

impl Waiting<'_> {
    pub(super) fn finish(mut self) {
        self.origin = None;
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Some(origin) = self.origin else { return };

        // The time of an upload is the client's own.
        if self.body.is_unfinished() {
            return;
        }
        let waited = self.body.last_progress().unwrap_or(self.started).elapsed();
        if waited >= ABANDONED_AFTER {
            let mut state = self.traffic.0.lock();
            let service = state.service(RouteId::of(origin), self.service);
            service.count_abandoned(waited, self.is_front_page);
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};
    use k8s_openapi::api::networking::v1::Ingress;

    use super::*;

    /// Sends `before` once, and then `repeated` for `minutes`. A request is `PATH STATUS [LOCATION]`, and
    /// the status 404 comes from no route. Successes of `/account` have credentials, and
    /// `/plain` is requested without TLS. `/api` has a Service of its own.
    fn failure(before: &[&str], repeated: &[&str], minutes: u32) -> Option<FailureKind> {
        let traffic = Traffic::default();
        let origin = Origin::of(&Ingress::default());

        for round in 0..12 * minutes {
            for request in if round == 0 { before } else { repeated } {
                let words = Vec::from_iter(request.split(' '));
                let location =
                    words.get(2).map(|location| (header::LOCATION, location.parse().unwrap()));
                traffic.record(&Outcome {
                    origin: (words[1] != "404").then_some(&origin),
                    service: Some(&if words[0] == "/api" { "api" } else { "web" }.into()),
                    url: Some(Url {
                        is_https: words[0] != "/plain",
                        host: "a.example",
                        target: words[0],
                    }),
                    is_private: *request == "/account 200",
                    status: words[1].parse().unwrap(),
                    headers: &HeaderMap::from_iter(location),
                    latency: Duration::ZERO,
                });
            }
            traffic.sample(Timestamp::UNIX_EPOCH + SAMPLE_INTERVAL * round);
        }
        traffic.report().first()?.failure.as_ref().map(|failure| failure.kind)
    }

    #[test]
    fn responses_are_failures_only_if_visitors_are_stuck() {
        for (repeated, expected) in [
            (&["/ 200"][..], None),
            (&["/ 500"], Some(FailureKind::ServerError)),
            (&["/ 504"], Some(FailureKind::Timeout)),
            (&["/ 504", "/ 200", "/ 200", "/ 200"], Some(FailureKind::Timeout)),
            (&["/ 404"], Some(FailureKind::Rejected)),
            (&["/ 403"], Some(FailureKind::Rejected)),
            (&["/ 403", "/favicon.ico 403"], Some(FailureKind::Rejected)),
            (&["/ 401", "/ 200"], None),
            (&["/account 401"], None),
            (&["/account 403"], None),
            (&["/account 404"], Some(FailureKind::Rejected)),
            (&["/wp-admin 404", "/.env 403", "/ 501"], None),
            (&["/ 308 https://A.example"], Some(FailureKind::RedirectLoop)),
            (&["/a 302 /b", "/b 302 https://a.example:443/a"], Some(FailureKind::RedirectLoop)),
            (&["/ 301 https://b.example/"], None),
            (&["/ 302 /login", "/login 302 /", "/ 200"], None),
        ] {
            assert_eq!(failure(&["/ 200", "/account 200"], repeated, 1), expected, "{repeated:?}");
        }
    }

    #[test]
    fn only_a_success_ends_a_failure() {
        for (request, is_over) in [
            ("/ 200", true),
            ("/ 302 /login", true),
            ("/.env 403", false),
            ("/plain 308 https://a.example/plain", false),
        ] {
            assert_eq!(failure(&["/ 500"; 3], &[request], 1).is_none(), is_over, "{request}");
        }
    }

    #[test]
    fn truncation_in_a_later_sample_is_a_failure() {
        let traffic = Traffic::default();
        let route = RouteId::of(&Origin::of(&Ingress::default()));
        for round in 0..3 {
            let time = Timestamp::UNIX_EPOCH + SAMPLE_INTERVAL * round * 2;
            let counters = traffic.0.lock().service(route.clone(), None).count(
                Verdict::Success,
                200,
                Duration::ZERO,
            );
            traffic.sample(time);
            counters.add_truncation();
            traffic.sample(time + SAMPLE_INTERVAL);
        }

        assert_eq!(traffic.report()[0].failure.as_ref().unwrap().kind, FailureKind::Truncated);
    }

    #[test]
    fn service_that_fails_every_request_is_not_hidden_by_another() {
        let page_view = |api: &[&'static str]| [&["/ 200"; 20][..], api].concat();

        assert_eq!(failure(&[], &page_view(&["/api 500"]), 1), Some(FailureKind::ServerError));
        assert_eq!(failure(&[], &page_view(&["/api 500", "/api 200"]), 1), None);
        assert_eq!(failure(&[], &page_view(&["/api 504"]), 1), Some(FailureKind::Timeout));
        assert_eq!(
            failure(&["/api 200"], &page_view(&["/api 410"]), 1),
            Some(FailureKind::Rejected)
        );
        assert_eq!(failure(&["/api 500"; 3], &page_view(&[]), 1), None, "a burst");
    }

    #[test]
    fn failure_names_a_service_also_if_several_fail() {
        let traffic = Traffic::default();
        let route = RouteId::of(&Origin::of(&Ingress::default()));
        for round in 0..6 {
            for name in ["auth", "cart"] {
                let mut state = traffic.0.lock();
                let service = state.service(route.clone(), Some(&name.into()));
                service.count(Verdict::Failure(FailureKind::ServerError), 500, Duration::ZERO);
            }
            traffic.sample(Timestamp::UNIX_EPOCH + SAMPLE_INTERVAL * round);
        }

        assert_eq!(traffic.report()[0].failure.as_ref().unwrap().service.as_deref(), Some("cart"));
    }

    #[test]
    fn deleted_item_is_no_failure() {
        for path in
            ["/jobs/7", "/jobs/job_k3x9.json", "/jobs?id=7", "/api/jobs/nightly", "/job?name=a"]
        {
            assert_eq!(failure(&[&format!("{path} 200")], &[&format!("{path} 410")], 1), None);
        }
        assert_eq!(
            failure(&["/1 200", "/2 200"], &["/1 410", "/2 410"], 1),
            Some(FailureKind::Rejected)
        );
        assert_eq!(failure(&["/v1/jobs 200"], &["/v1/jobs 410"], 1), Some(FailureKind::Rejected));
    }

    #[test]
    fn abandoned_request_is_a_failure_only_if_its_service_responds_sooner() {
        for (usual_millis, is_front_page, is_failure) in [
            (None, false, false),
            (None, true, true),
            (Some(25_000), true, false),
            (Some(10), false, true),
        ] {
            let traffic = Traffic::default();
            let route = RouteId::of(&Origin::of(&Ingress::default()));
            for round in 0..12 {
                let mut state = traffic.0.lock();
                let service = state.service(route.clone(), None);
                match usual_millis.map(Duration::from_millis) {
                    Some(usual) if round == 0 => drop(service.count(Verdict::Success, 200, usual)),
                    _ => service.count_abandoned(Duration::from_secs(5), is_front_page),
                }
                drop(state);
                traffic.sample(Timestamp::UNIX_EPOCH + SAMPLE_INTERVAL * round);
            }
            assert_eq!(traffic.report()[0].failure.is_some(), is_failure, "{usual_millis:?}");
        }
    }

    #[test]
    fn one_burst_of_timeouts_is_no_failure() {
        assert_eq!(failure(&["/ 504"; 3], &[], 1), None);
    }

    #[test]
    fn rejections_remain_a_failure_unless_the_route_was_removed() {
        assert_eq!(failure(&["/ 200"], &["/ 403"], 90), Some(FailureKind::Rejected));
        assert_eq!(failure(&["/ 200"], &["/ 404"], 90), None);
    }

    #[test]
    fn one_namespace_cannot_fill_the_report() {
        let route = |namespace: &str, requests| RouteTraffic {
            route: ObjectName { namespace: namespace.to_owned(), ..ObjectName::default() },
            requests,
            ..RouteTraffic::default()
        };
        let mut routes = vec![route("hostile", 9); 500];
        routes.push(route("shop", 1));

        let report = fair_share(routes);
        assert!(report.len() == MAX_ROUTES && report.contains(&route("shop", 1)));
    }
}
