//! The CPU and memory charts, as SVG in a 100 by 100 box that CSS stretches.

use apimachinery::time::human_duration;
use maud::{Markup, html};

use crate::cluster::usage::{Sample, Usage, UsageHistory};
use crate::widgets::{empty_state, request_failure};

/// The line is interrupted where samples are further apart than this.
const MAX_GAP_SECONDS: i64 = 45;

const MIN_WINDOW_SECONDS: i64 = 60;

const MIB: f64 = 1024.0 * 1024.0;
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

    fn format(self, amount: f64) -> String {
        match self {
            Self::Cpu if amount < 1.0 => format!("{:.0}m", amount * 1000.0),
            Self::Cpu => format!("{amount:.1} cores"),
            Self::Memory if amount < GIB => format!("{:.0} MiB", amount / MIB),
            Self::Memory => format!("{:.1} GiB", amount / GIB),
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
}

/// Renders a chart. `allocatable` is the capacity that the usage is a part of, if there is one.
pub(super) fn render(metric: Metric, history: &UsageHistory, allocatable: Usage) -> Markup {
    let latest = history.samples.last().filter(|_| !history.by_name.is_empty());
    let capacity = metric.of(allocatable);

    html! {
        section.card.chart.(metric.title().to_lowercase()) {
            header {
                h2.grow { (metric.title()) }
                @if let Some(latest) = latest {
                    strong { (metric.format(metric.of(latest.total))) }
                    @if capacity > 0.0 { span.muted { "of " (metric.format(capacity)) } }
                }
            }
            @if let Some(latest) = latest {
                (plot(metric, &history.samples, latest, capacity))
            } @else if let Some(error) = &history.error {
                (request_failure(error))
            } @else {
                (empty_state("No samples", "Waiting for a node to report usage."))
            }
        }
    }
}

fn plot(metric: Metric, samples: &[Sample], latest: &Sample, capacity: f64) -> Markup {
    let age = |sample: &Sample| latest.time.duration_since(sample.time).as_secs();
    let window = samples.first().map_or(0, age).max(MIN_WINDOW_SECONDS);
    let peak = samples.iter().map(|sample| metric.of(sample.total)).fold(0.0, f64::max);
    let ceiling = if capacity > 0.0 { capacity.max(peak) } else { f64::INFINITY };
    let top = metric.axis_maximum(peak).min(ceiling);

    let x = |sample: &Sample| 100.0 - 100.0 * age(sample) as f64 / window as f64;
    let y = |sample: &Sample| 100.0 - 100.0 * metric.of(sample.total) / top;
    let point = |sample: &Sample| format!("{:.1},{:.1} ", x(sample), y(sample));

    html! {
        div.plot {
            div.y-axis {
                span { (metric.format(top)) } span { (metric.format(top / 2.0)) } span { "0" }
            }
            svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img"
                aria-label={ (metric.title()) " usage, peak " (metric.format(peak)) } {
                path.grid d="M0 0H100M0 50H100M0 100H100" {}
                @for run in samples.chunk_by(|a, b| age(a) - age(b) <= MAX_GAP_SECONDS) {
                    @let points = run.iter().map(point).collect::<String>();
                    path.area d=(format!("M{points}V100H{:.1}Z", x(&run[0]))) {}
                    path.line d={ "M" (points) } {}
                }
                @for sample in samples {
                    path.point d={ "M" (point(sample)) "h0" } {
                        title { (metric.format(metric.of(sample.total))) }
                    }
                }
            }
            div.x-axis { span { (human_duration(window)) " ago" } span { "now" } }
        }
    }
}
