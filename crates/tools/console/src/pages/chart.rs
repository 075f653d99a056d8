//! CPU and memory as charts and meters. A chart is SVG in a 100 by 100 box that CSS stretches.

use apimachinery::time::human_duration;
use maud::{Markup, html};
use wire::apiserver::UsageHistoryRequest;

use crate::cluster::feed::{Polled, loaded};
use crate::cluster::usage::{Bounds, CurrentUsage, Sample, Usage};
use crate::frame::Frame;
use crate::object::Object;
use crate::widgets::{empty_state, request_failure};

/// The line is interrupted where samples are further apart than this.
const MAX_GAP_SECONDS: i64 = 150;

const MIN_WINDOW_SECONDS: i64 = 300;

/// A request or limit is drawn unless it is this many times the peak, which would flatten the line.
const MAX_BOUND_FACTOR: f64 = 8.0;

/// Usage above this share of its limit is marked.
const WARNING_SHARE: f64 = 0.9;

const KIB: f64 = 1024.0;
const MIB: f64 = 1024.0 * KIB;
const GIB: f64 = 1024.0 * MIB;

#[derive(Clone, Copy)]
pub(super) enum Metric {
    Cpu,
    Memory,
}

impl Metric {
    pub(super) const ALL: [Self; 2] = [Self::Cpu, Self::Memory];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Memory => "Memory",
        }
    }

    pub(super) fn of(self, usage: Usage) -> f64 {
        match self {
            Self::Cpu => usage.cores,
            Self::Memory => usage.bytes,
        }
    }

    pub(super) fn format(self, amount: f64) -> String {
        match self {
            Self::Cpu if amount > 0.0 && amount < 0.001 => "<1m".to_owned(),
            Self::Cpu if amount < 1.0 => format!("{:.0}m", amount * 1000.0),
            Self::Cpu => format!("{amount:.1} cores"),
            Self::Memory => format_bytes(amount),
        }
    }

    /// Returns a round value above `peak` for the top of the axis.
    fn axis_maximum(self, peak: f64) -> f64 {
        let unit = match self {
            Self::Cpu if peak < 0.5 => 0.01,
            Self::Cpu => 1.0,
            Self::Memory => 2.0 * MIB,
        };
        unit * (1.1 * peak / unit).max(1.0).log2().ceil().exp2()
    }

    /// Names the bounds that are set, such as `request 100m · limit 500m`.
    pub(super) fn describe(self, bounds: Bounds) -> String {
        let bounds = [("request", self.of(bounds.request)), ("limit", self.of(bounds.limit))];
        let set = bounds.into_iter().filter(|(_, amount)| *amount > 0.0);
        super::facts::join(set.map(|(name, value)| format!("{name} {}", self.format(value))), " · ")
    }

    /// Renders usage with a bar that ends at the limit, or else the request, and marks the request.
    pub(super) fn meter(self, used: Usage, bounds: Bounds) -> Markup {
        let [used, request, limit] =
            [used, bounds.request, bounds.limit].map(|usage| self.of(usage));
        html! {
            span.meter.(self.title().to_lowercase()) title=(self.describe(bounds)) {
                span { (self.format(used)) } (bar(used, request, limit))
            }
        }
    }
}

pub(super) fn format_bytes(bytes: f64) -> String {
    if bytes < MIB {
        format!("{:.0} KiB", bytes / KIB)
    } else if bytes < GIB {
        format!("{:.0} MiB", bytes / MIB)
    } else {
        format!("{:.1} GiB", bytes / GIB)
    }
}

/// Renders `used` as a part of `limit`, with a tick at `mark`. Zero stands for none.
pub(super) fn bar(used: f64, mark: f64, limit: f64) -> Markup {
    let full = if limit > 0.0 { limit } else { mark.max(used) };
    let percent = |amount: f64| format!("{:.0}%", (100.0 * amount / full).clamp(0.0, 100.0));

    html! {
        @if limit > 0.0 || mark > 0.0 {
            svg.bar.degraded[limit > 0.0 && used > WARNING_SHARE * limit] aria-hidden="true" {
                rect width=(percent(used)) height="100%" {}
                @if mark > 0.0 && mark < full {
                    rect.mark x=(percent(mark)) width="2" height="100%" {}
                }
            }
        }
    }
}

/// Renders the charts of some pods or nodes: the history that `request` selects, which continues
/// with the `current` usage of `objects`.
pub(super) fn render(
    frame: &mut Frame,
    request: UsageHistoryRequest,
    current: &Polled<CurrentUsage>,
    objects: &[&Object],
) -> Markup {
    let is_of_nodes = request.namespace.is_empty();
    let history = frame.subscriptions.read(frame.cluster.usage_history(request));
    let usage = loaded(current);
    let latest = usage.and_then(|usage| usage.sample(objects.iter().copied()));

    // Objects that report no usage would make the others look emptier than they are.
    let is_reporting = |object: &&Object| usage.is_some_and(|usage| usage.of(object).is_some());
    let bounds = Bounds::of_all(objects.iter().copied().filter(is_reporting));

    let mut samples = loaded(&history).cloned().unwrap_or_default();
    samples.retain(|sample| latest.is_none_or(|latest| sample.time < latest.time));
    samples.extend(latest);

    let is_running = |pod: &&Object| pod.phase() == "Running";
    if samples.is_empty() && !is_of_nodes && !objects.iter().any(is_running) {
        return html! {};
    }

    let limit_name = if is_of_nodes { "allocatable" } else { "limit" };
    html! {
        div.charts {
            @for metric in Metric::ALL {
                section.card.chart.(metric.title().to_lowercase()) {
                    header {
                        h2.grow { (metric.title()) }
                        @if let Some(latest) = latest { (headline(metric, latest.total, bounds)) }
                    }
                    @if !samples.is_empty() {
                        (plot(frame, metric, &samples, bounds, limit_name))
                    } @else if let Some(Err(error)) = current {
                        (request_failure(error))
                    } @else {
                        (empty_state("No samples", "Waiting for a node to report usage."))
                    }
                }
            }
        }
    }
}

fn headline(metric: Metric, used: Usage, bounds: Bounds) -> Markup {
    let request = metric.of(bounds.request);
    let limit = metric.of(bounds.limit);

    html! {
        strong { (metric.format(metric.of(used))) }
        @if limit > 0.0 { span.muted { "of " (metric.format(limit)) } }
        @if request > 0.0 { span.muted { "· " (metric.format(request)) " requested" } }
    }
}

fn plot(
    frame: &Frame,
    metric: Metric,
    samples: &[Sample],
    bounds: Bounds,
    limit_name: &str,
) -> Markup {
    // The axis advances in steps, so that the chart is not sent again with every rendering.
    let latest = samples.last().map_or(0, |sample| sample.time.as_second());
    let end = latest.max(frame.now.as_second() / 60 * 60);
    let age = |sample: &Sample| end - sample.time.as_second();
    let window = samples.first().map_or(0, age).max(MIN_WINDOW_SECONDS);

    let peak = samples.iter().map(|sample| metric.of(sample.total)).fold(0.0, f64::max);
    let limit = metric.of(bounds.limit);
    let mut marks = vec![("request", metric.of(bounds.request)), (limit_name, limit)];
    marks.retain(|(_, amount)| *amount > 0.0 && *amount < MAX_BOUND_FACTOR * peak);
    let highest = marks.iter().map(|(_, amount)| *amount).fold(peak, f64::max);
    let ceiling = if limit > 0.0 { limit.max(peak) } else { f64::INFINITY };
    let top = metric.axis_maximum(highest).min(ceiling);

    let x = |sample: &Sample| 100.0 - 100.0 * age(sample) as f64 / window as f64;
    let y = |amount: f64| 100.0 - 100.0 * amount / top;
    let point = |sample: &Sample| format!("{:.1},{:.1} ", x(sample), y(metric.of(sample.total)));

    html! {
        div.plot {
            div.y-axis {
                span { (metric.format(top)) } span { (metric.format(top / 2.0)) } span { "0" }
            }
            svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img"
                aria-label={ (metric.title()) " usage, peak " (metric.format(peak)) } {
                path.grid d="M0 0H100M0 50H100M0 100H100" {}
                @for (name, amount) in &marks {
                    path.(name) d=(format!("M0 {:.1}H100", y(*amount))) {}
                }
                @for run in samples.chunk_by(|a, b| age(a) - age(b) <= MAX_GAP_SECONDS) {
                    @let points = run.iter().map(point).collect::<String>();
                    path.area d=(format!("M{points}V100H{:.1}Z", x(&run[0]))) {}
                    path.line d={ "M" (points) } {}
                }
                @for sample in samples {
                    path.point d={ "M" (point(sample)) "h0" } {
                        title {
                            (metric.format(metric.of(sample.total))) ", "
                            (human_duration(age(sample))) " ago"
                        }
                    }
                }
            }
            div.x-axis {
                span { (human_duration(window / 60 * 60)) " ago" }
                span { @for (name, _) in &marks { span.key.(name) { (name) } } }
                span { "now" }
            }
        }
    }
}
