//! The index of every resource that the cluster serves, by API group.

use std::collections::BTreeMap;

use maud::{Markup, html};

use crate::cluster::discovery::{Catalog, Resource};
use crate::route::Route;
use crate::widgets::{card, empty_state, filter_field, page_header};

pub(super) fn render(catalog: &Catalog, route: &Route) -> Markup {
    let search = route.parameter("q").trim().to_lowercase();
    let mut groups: BTreeMap<&str, Vec<&Resource>> = BTreeMap::new();
    for resource in &catalog.resources {
        if resource.id.contains(&search) || resource.info.short_names.contains(&search) {
            groups.entry(&resource.kind.group).or_default().push(resource);
        }
    }

    let search_field = filter_field(route, "q", "search", "Search kinds");
    html! {
        (page_header("All resources", "Built-in and custom kinds, by API group", &search_field))
        @if groups.is_empty() { (empty_state("No matches", "Try another search.")) }
        div.masonry {
            @for (group, resources) in groups {
                (card(if group.is_empty() { "core" } else { group }, &links(&resources, route)))
            }
        }
    }
}

fn links(resources: &[&Resource], route: &Route) -> Markup {
    html! {
        @for resource in resources {
            a.row data-item href=(Route::list(&resource.id, &route.namespace)) {
                span.grow.truncate { (resource.title()) }
                span.muted { (resource.kind.version) }
            }
        }
    }
}
