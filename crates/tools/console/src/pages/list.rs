//! The list of any resource, with the API server's columns. It filters, sorts and pages here, so
//! the browser gets one page of rows.

use std::cmp::Reverse;

use apimachinery::quantity::Quantity;
use apimachinery::selector::LabelSelector;
use client::Key;
use jiff::Timestamp;
use maud::{Markup, html};

use super::chart::Metric;
use super::{describe_scope, name_link};
use crate::actions::{Action, ActionButton};
use crate::cluster::discovery::Resource;
use crate::cluster::feed::loaded;
use crate::cluster::snapshot::Snapshot;
use crate::cluster::usage::{Bounds, CurrentUsage};
use crate::frame::Frame;
use crate::health::Health;
use crate::object::{Object, Typed, When as _};
use crate::route::Route;
use crate::widgets::{
    date_and_time, empty_state, filter_field, health_icon, icon, page_header, placeholder, segment,
    truncate,
};

const PAGE_ROWS: usize = 100;
const MAX_CELL_CHARS: usize = 200;

/// The columns of `-o wide` that are worth their space.
const WIDE_COLUMNS: [&str; 4] = ["Node", "IP", "Internal-IP", "Images"];

pub(super) fn render(frame: &mut Frame, route: &Route, resource: &Resource) -> Markup {
    let snapshot = frame.watch(resource.query(&route.namespace));
    let snapshot = frame.roll_up(snapshot, &route.namespace);
    let scope = if resource.info.namespaced {
        describe_scope(&route.namespace)
    } else {
        "the cluster".to_owned()
    };
    let subtitle = if snapshot.is_synced {
        format!("{} in {scope}", snapshot.objects.len())
    } else if snapshot.objects.is_empty() {
        format!("In {scope}")
    } else {
        format!("Loading, {} so far in {scope}", snapshot.objects.len())
    };

    // The metrics of many pods are expensive, and must not delay the list itself.
    let is_measured = has_usage(resource) && snapshot.is_synced;
    let usage = is_measured.then(|| frame.usage(resource.query(&route.namespace)));
    let table = Table {
        resource,
        namespace: &route.namespace,
        usage: usage.as_deref().and_then(loaded),
        // As in kubectl, the message needs the room of the generated name.
        omitted: if resource.info.kind == "Event" { &["Name"] } else { &[] },
    };

    let is_creatable =
        resource.has_verb("create") && !["Node", "Event"].contains(&&*resource.info.kind);
    let create = ActionButton::new(
        Action::Create,
        &resource.id,
        Key::new(resource.scope(&route.namespace), ""),
    );
    let controls = html! {
        (filter_field(route, "q", "search", "Search"))
        (filter_field(route, "labels", "label", "Labels, such as app=web"))
        @if is_creatable { (create.render(frame)) }
    };

    // A long list shows its first rows while the others arrive.
    let placeholder = placeholder(&snapshot).filter(|_| snapshot.objects.len() < PAGE_ROWS);
    html! {
        (page_header(&resource.title(), &subtitle, &controls))
        section.card { (placeholder.unwrap_or_else(|| filtered(frame, route, &table, &snapshot))) }
    }
}

fn has_usage(resource: &Resource) -> bool {
    matches!(resource.id.as_str(), "pods" | "nodes")
}

fn filtered(frame: &Frame, route: &Route, table: &Table, snapshot: &Snapshot) -> Markup {
    let selector = match LabelSelector::parse(route.parameter("labels")) {
        Ok(selector) => selector,
        Err(error) => return empty_state("Invalid label selector", &error.to_string()),
    };

    let search = route.parameter("q").to_lowercase();
    let objects = snapshot.iter().filter(|object| {
        selector.matches_with(|name| object.label(name)) && matches_search(object, &search)
    });
    table.render(frame, route, objects.collect())
}

/// Returns whether each word of a lowercase search occurs in the name, the namespace or a cell.
fn matches_search(object: &Object, search: &str) -> bool {
    search.split_whitespace().all(|word| {
        let mut texts = [&object.name, &object.namespace].into_iter().chain(&object.cells);
        texts.any(|text| text.to_lowercase().contains(word))
    })
}

/// A table of objects with the API server's columns.
pub(super) struct Table<'a> {
    pub(super) resource: &'a Resource,
    /// Empty adds a column for the namespace.
    pub(super) namespace: &'a str,
    pub(super) usage: Option<&'a CurrentUsage>,
    /// The names of the columns to leave out.
    pub(super) omitted: &'a [&'a str],
}

impl Table<'_> {
    /// Renders objects as the `health`, `sort` and `page` parameters of the route select.
    pub(super) fn render(&self, frame: &Frame, route: &Route, mut objects: Vec<&Object>) -> Markup {
        let Self { resource, namespace, usage, omitted } = *self;
        let health_filter = health_filter(route, &objects);
        objects.retain(|object| ["", object.health().name()].contains(&route.parameter("health")));
        if objects.is_empty() {
            let title = format!("No {} found", resource.title());
            return html! {
                (health_filter)
                (empty_state(&title, "Matching objects appear here when they are created."))
            };
        }

        let mut columns = Column::all(resource, namespace, usage);
        columns.retain(|column| !omitted.contains(&column.name));
        sort(&mut objects, &columns, route.parameter("sort"));
        let page = route
            .parameter("page")
            .parse()
            .unwrap_or(1)
            .clamp(1, objects.len().div_ceil(PAGE_ROWS));

        html! {
            (health_filter)
            div.scroll {
                table {
                    thead { tr { @for column in &columns { (heading(route, column)) } } }
                    tbody {
                        @for object in objects.iter().skip((page - 1) * PAGE_ROWS).take(PAGE_ROWS) {
                            tr id=(object.uid) {
                                @for column in &columns { (cell(frame, resource, column, object)) }
                            }
                        }
                    }
                }
            }
            @if objects.len() > PAGE_ROWS { (pager(route, page, objects.len())) }
        }
    }
}

struct Column<'a> {
    name: &'a str,
    source: Source<'a>,
}

enum Source<'a> {
    Name,
    Namespace,
    /// The API server's cell with this index.
    Cell(usize),
    Usage(Metric, Option<&'a CurrentUsage>),
}

impl<'a> Column<'a> {
    fn all(resource: &'a Resource, namespace: &str, usage: Option<&'a CurrentUsage>) -> Vec<Self> {
        let mut columns = vec![Self { name: "Name", source: Source::Name }];
        if resource.info.namespaced && namespace.is_empty() {
            columns.push(Self { name: "Namespace", source: Source::Namespace });
        }

        for (index, column) in resource.info.columns.iter().enumerate() {
            let name = column.name.as_str();
            if name == "Age" && has_usage(resource) {
                columns.extend(Metric::ALL.map(|metric| Self {
                    name: metric.title(),
                    source: Source::Usage(metric, usage),
                }));
            }
            if name != "Name" && (!column.wide || WIDE_COLUMNS.contains(&name)) {
                columns.push(Self { name, source: Source::Cell(index) });
            }
        }
        columns
    }

    /// Returns the amount by which a row sorts, in thousandths.
    fn amount(&self, object: &Object) -> Option<i64> {
        if let Source::Usage(metric, usage) = self.source {
            return Some((1000.0 * metric.of(usage?.of(object)?)) as i64);
        }

        Some(Quantity::parse(self.text(object).split('/').next()?).ok()?.milli_value())
    }

    fn text<'o>(&self, object: &'o Object) -> &'o str {
        let text = match self.source {
            Source::Name => &object.name,
            Source::Namespace => &object.namespace,
            Source::Cell(index) => object.cells.get(index).map_or("", String::as_str),
            Source::Usage(..) => "",
        };

        // The age in "3 (5s ago)" would not advance.
        if self.name == "Restarts" { text.split(" (").next().unwrap_or(text) } else { text }
    }

    /// Returns the timestamp behind a column that shows an age, because the cell does not advance.
    fn timestamp(&self, object: &Object) -> Option<Timestamp> {
        match (self.name, object.typed()) {
            ("Age", _) => object.created(),
            ("Last Seen", Typed::Event(_) | Typed::NewEvent(_)) => object.last_seen(),
            ("Last Schedule", Typed::CronJob(cron_job)) => {
                cron_job.status.as_ref()?.last_schedule_time.when()
            }
            ("Duration", Typed::Job(job)) if object.health() == Health::Progressing => {
                job.status.as_ref()?.start_time.when()
            }
            _ => None,
        }
    }
}

/// Sorts by the column that `order` names, in descending order if it starts with `-`.
fn sort(objects: &mut [&Object], columns: &[Column], order: &str) {
    // Events are newest first by default. Other objects are already ordered by name.
    let name = if order.is_empty() { "Last Seen" } else { order.trim_start_matches('-') };
    let Some(column) = columns.iter().find(|column| column.name == name) else { return };

    objects.sort_by_cached_key(|object| {
        (Reverse(column.timestamp(object)), column.amount(object), column.text(object))
    });
    if order.starts_with('-') {
        objects.reverse();
    }
}

fn heading(route: &Route, column: &Column) -> Markup {
    let descending = format!("-{}", column.name);
    let (state, next) = match route.parameter("sort") {
        order if order == column.name => (Some("ascending"), descending.as_str()),
        order if order == descending => (Some("descending"), column.name),
        _ => (None, column.name),
    };

    html! {
        th aria-sort=[state] {
            a href=(route.with("sort", next).with("page", "")) { (column.name) (icon("expand")) }
        }
    }
}

fn cell(frame: &Frame, resource: &Resource, column: &Column, object: &Object) -> Markup {
    if let Some(time) = column.timestamp(object) {
        return html! { td.muted title=(date_and_time(time)) { (frame.age_of(time)) } };
    }

    if let Source::Usage(metric, Some(usage)) = column.source
        && let Some(used) = usage.of(object)
    {
        return html! { td { (metric.meter(used, Bounds::of(object))) } };
    }

    let text = &truncate(column.text(object), MAX_CELL_CHARS);
    match (column.name, text.as_str()) {
        ("Name", _) => html! { td { (name_link(&resource.id, object)) } },
        (_, "" | "<none>") => html! { td.muted { "–" } },
        ("Node", _) => html! { td { a href=(Route::detail("nodes", "", text)) { (text) } } },
        ("Status", _) if object.health() > Health::Healthy => {
            html! { td.tinted.(object.health().name()) { (text) } }
        }
        ("Reason", _) if object.kind() == "Event" => html! {
            td { a.name data-item href=(Route::detail(&resource.id, &object.namespace, &object.name)) { (text) } }
        },
        ("Type", "Warning") => html! { td.tinted.degraded { (text) } },
        ("Message", _) => html! { td.wrap { (text) } },
        _ => html! { td title=(text) { (text) } },
    }
}

fn health_filter(route: &Route, objects: &[&Object]) -> Markup {
    let selected = route.parameter("health");
    let option = |value: &str, label: Markup, count: usize| {
        html! {
            @if count > 0 || value == selected || value.is_empty() {
                (segment(route, "health", value, &html! { (label) span.muted { (count) } }))
            }
        }
    };

    html! {
        @if !selected.is_empty() || objects.iter().any(|object| object.status.is_some()) {
            nav.segments aria-label="Filter by health" {
                (option("", html! { "All" }, objects.len()))
                @for health in Health::ALL {
                    @let count = objects.iter().filter(|object| object.health() == health).count();
                    (option(health.name(), html! { (health_icon(health)) (health.name()) }, count))
                }
            }
        }
    }
}

fn pager(route: &Route, page: usize, total: usize) -> Markup {
    let last_row = total.min(page * PAGE_ROWS);
    let href = |page: usize| route.with("page", &page.to_string());

    html! {
        nav.row aria-label="Pages" {
            span.grow.muted { ((page - 1) * PAGE_ROWS + 1) "–" (last_row) " of " (total) }
            a.button rel="prev" href=[(page > 1).then(|| href(page - 1))] { "Previous" }
            a.button rel="next" href=[(last_row < total).then(|| href(page + 1))] { "Next" }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_cell(object: &serde_json::Value, cell: &str) -> Object {
        let json = object.to_string();
        Object::decode(json.as_bytes(), &[cell.to_owned()], Timestamp::UNIX_EPOCH).unwrap()
    }

    #[test]
    fn quantities_sort_by_amount() {
        let volumes = ["1Gi", "1k", "500Mi"].map(|size| {
            let volume = serde_json::json!({"metadata": {"name": size}});
            with_cell(&volume, size)
        });

        let mut objects: Vec<&Object> = volumes.iter().collect();
        sort(&mut objects, &[Column { name: "Capacity", source: Source::Cell(0) }], "Capacity");
        assert_eq!(Vec::from_iter(objects.iter().map(|o| o.name.as_str())), ["1k", "500Mi", "1Gi"]);
    }

    #[test]
    fn columns_sort_by_number_and_by_time() {
        let pods = [
            ("a", "10 (3s ago)", "2026-01-01T00:00:00Z"),
            ("b", "9", "2026-01-02T00:00:00Z"),
        ]
        .map(|(name, restarts, created)| {
            let pod = serde_json::json!({"metadata": {"name": name, "creationTimestamp": created}});
            with_cell(&pod, restarts)
        });
        let columns = [
            Column { name: "Restarts", source: Source::Cell(0) },
            Column { name: "Age", source: Source::Cell(1) },
        ];

        for (order, first) in [("", "a"), ("Restarts", "b"), ("-Restarts", "a"), ("Age", "b")] {
            let mut objects: Vec<&Object> = pods.iter().collect();
            sort(&mut objects, &columns, order);
            assert_eq!(objects[0].name, first, "{order}");
        }
    }
}
