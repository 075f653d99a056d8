//! The list of any resource, with the API server's columns. It filters, sorts and pages here, so
//! the browser gets one page of rows.

use std::cmp::Reverse;

use apimachinery::quantity::Quantity;
use apimachinery::selector::LabelSelector;
use maud::{Markup, html};

use super::describe_scope;
use crate::cluster::discovery::Resource;
use crate::cluster::reflector::Snapshot;
use crate::frame::Frame;
use crate::health::Health;
use crate::object::Object;
use crate::route::Route;
use crate::widgets::{
    empty_state, filter_field, health_icon, icon, page_header, placeholder, truncate,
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
    } else {
        format!("In {scope}")
    };

    let filters = html! {
        (filter_field(route, "q", "search", "Search"))
        (filter_field(route, "labels", "label", "Labels, such as app=web"))
    };

    html! {
        (page_header(&resource.title(), &subtitle, &filters))
        section.card {
            (placeholder(&snapshot).unwrap_or_else(|| filtered(frame, route, resource, &snapshot)))
        }
    }
}

fn filtered(frame: &Frame, route: &Route, resource: &Resource, snapshot: &Snapshot) -> Markup {
    let selector = match LabelSelector::parse(route.parameter("labels")) {
        Ok(selector) => selector,
        Err(error) => return empty_state("Invalid label selector", &error.to_string()),
    };

    let search = route.parameter("q").to_lowercase();
    let objects = snapshot
        .iter()
        .filter(|object| selector.matches(&object.value) && matches_search(object, &search));
    object_table(frame, route, resource, &route.namespace, objects.collect())
}

/// Returns whether each word of a lowercase search occurs in the name, the namespace or a cell.
fn matches_search(object: &Object, search: &str) -> bool {
    search.split_whitespace().all(|word| {
        let mut texts = [&object.name, &object.namespace].into_iter().chain(&object.cells);
        texts.any(|text| text.to_lowercase().contains(word))
    })
}

/// Renders objects as the `health`, `sort` and `page` parameters of the route select.
pub(super) fn object_table(
    frame: &Frame,
    route: &Route,
    resource: &Resource,
    namespace: &str,
    mut objects: Vec<&Object>,
) -> Markup {
    let health_filter = health_filter(route, &objects);
    objects.retain(|object| ["", object.health().name()].contains(&route.parameter("health")));
    if objects.is_empty() {
        let title = format!("No {} found", resource.title());
        return html! {
            (health_filter)
            (empty_state(&title, "Matching objects appear here when they are created."))
        };
    }

    let columns = Column::all(resource, namespace);
    sort(&mut objects, &columns, route.parameter("sort"));
    let page =
        route.parameter("page").parse().unwrap_or(1).clamp(1, objects.len().div_ceil(PAGE_ROWS));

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

struct Column<'a> {
    name: &'a str,
    /// The index of the API server's cell. `None` for the name and namespace.
    cell: Option<usize>,
}

impl<'a> Column<'a> {
    fn all(resource: &'a Resource, namespace: &str) -> Vec<Self> {
        let mut columns = vec![Self { name: "Name", cell: None }];
        if resource.info.namespaced && namespace.is_empty() {
            columns.push(Self { name: "Namespace", cell: None });
        }

        for (index, column) in resource.info.columns.iter().enumerate() {
            if column.name != "Name"
                && (!column.wide || WIDE_COLUMNS.contains(&column.name.as_str()))
            {
                columns.push(Self { name: &column.name, cell: Some(index) });
            }
        }
        columns
    }

    fn text<'o>(&self, object: &'o Object) -> &'o str {
        let text = match self.cell {
            Some(index) => object.cells.get(index).map_or("", String::as_str),
            None if self.name == "Name" => &object.name,
            None => &object.namespace,
        };

        // The age in "3 (5s ago)" would not advance.
        if self.name == "Restarts" { text.split(" (").next().unwrap_or(text) } else { text }
    }

    /// Returns the timestamp behind a column that shows an age, because the cell does not advance.
    fn timestamp<'o>(&self, object: &'o Object) -> Option<&'o str> {
        match (self.name, object.kind()) {
            ("Age", _) => Some(object.created()),
            ("Last Seen", "Event") => Some(object.last_seen()),
            ("Last Schedule", "CronJob") => object.value["status"]["lastScheduleTime"].as_str(),
            ("Duration", "Job") if object.health() == Health::Progressing => {
                object.value["status"]["startTime"].as_str()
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
        let text = column.text(object);
        let number = text.split('/').next().and_then(|amount| Quantity::parse(amount).ok());
        let number = number.map(Quantity::milli_value);
        (Reverse(column.timestamp(object)), number, text)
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
        return html! { td.muted title=(time) { (frame.age(time)) } };
    }

    let text = &truncate(column.text(object), MAX_CELL_CHARS);
    match (column.name, text.as_str()) {
        ("Name", _) => html! {
            td {
                a.name data-item
                    href=(Route::detail(&resource.id, &object.namespace, &object.name)) {
                    @if object.status.is_some() { (health_icon(object.health())) }
                    span.truncate title=(text) { (text) }
                }
            }
        },
        (_, "" | "<none>") => html! { td.muted { "–" } },
        ("Node", _) => html! { td { a href=(Route::detail("nodes", "", text)) { (text) } } },
        ("Status", _) if object.health() > Health::Healthy => {
            html! { td.tinted.(object.health().name()) { (text) } }
        }
        ("Type", "Warning") => html! { td.tinted.degraded { (text) } },
        ("Message", _) => html! { td.wrap { (text) } },
        _ => html! { td title=(text) { (text) } },
    }
}

fn health_filter(route: &Route, objects: &[&Object]) -> Markup {
    let selected = route.parameter("health");
    let option = |value: &str, label: Markup, count: usize| {
        let is_selected = value == selected;
        html! {
            @if count > 0 || is_selected || value.is_empty() {
                a href=(route.with("health", value).with("page", ""))
                    aria-current=[is_selected.then_some("true")] {
                    (label) span.muted { (count) }
                }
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

    #[test]
    fn quantities_sort_by_amount() {
        let volumes = ["1Gi", "1k", "500Mi"].map(|size| {
            let volume = serde_json::json!({"metadata": {"name": size}});
            Object::new(volume.into(), vec![size.into()], jiff::Timestamp::UNIX_EPOCH)
        });

        let mut objects: Vec<&Object> = volumes.iter().collect();
        sort(&mut objects, &[Column { name: "Capacity", cell: Some(0) }], "Capacity");
        assert_eq!(Vec::from_iter(objects.iter().map(|o| o.name.as_str())), ["1k", "500Mi", "1Gi"]);
    }

    #[test]
    fn columns_sort_by_number_and_by_time() {
        let pods = [("a", "10 (3s ago)", "2026-01-01"), ("b", "9", "2026-01-02")].map(
            |(name, restarts, created)| {
                let pod =
                    serde_json::json!({"metadata": {"name": name, "creationTimestamp": created}});
                Object::new(pod.into(), vec![restarts.into()], jiff::Timestamp::UNIX_EPOCH)
            },
        );
        let columns =
            [Column { name: "Restarts", cell: Some(0) }, Column { name: "Age", cell: Some(1) }];

        for (order, first) in [("", "a"), ("Restarts", "b"), ("-Restarts", "a"), ("Age", "b")] {
            let mut objects: Vec<&Object> = pods.iter().collect();
            sort(&mut objects, &columns, order);
            assert_eq!(objects[0].name, first, "{order}");
        }
    }
}
