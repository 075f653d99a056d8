//! Finds objects by name, for the "Go to" dialog. `assets/js/palette.js` is the other end.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::ClusterSession;
use crate::frame::Frame;
use crate::route::Route;

/// Among equally good matches, those of an earlier resource come first.
const RESOURCES: [&str; 16] = [
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "cronjobs.batch",
    "services",
    "ingresses.networking.k8s.io",
    "httproutes.gateway.networking.k8s.io",
    "gateways.gateway.networking.k8s.io",
    "nodes",
    "configmaps",
    "secrets",
    "persistentvolumeclaims",
    "networkpolicies.networking.k8s.io",
    "serviceaccounts",
    "jobs.batch",
    "pods",
];

const MAX_MATCHES: usize = 30;

/// How long a request waits for lists that are still loading.
const LOADING_WAIT: Duration = Duration::from_millis(300);

#[derive(Deserialize)]
pub(crate) struct SearchRequest {
    /// The last word is part of a name. Others may also be the start of the kind or namespace.
    query: String,
    /// The namespace of the page, whose objects come first.
    namespace: String,
}

#[derive(Serialize)]
pub(crate) struct SearchReply {
    matches: Vec<Match>,
    /// Whether repeating the request may find more.
    loading: bool,
}

#[derive(Serialize)]
struct Match {
    title: String,
    category: String,
    href: String,
}

pub(crate) async fn handle(cluster: &Arc<ClusterSession>, request: &SearchRequest) -> SearchReply {
    let mut frame = Frame::new(cluster);
    let matches = search(&mut frame, request);
    if frame.is_loading {
        frame.subscriptions.changed_within(LOADING_WAIT).await;
    }

    SearchReply { matches, loading: frame.is_loading }
}

fn search(frame: &mut Frame, request: &SearchRequest) -> Vec<Match> {
    let query = request.query.to_lowercase();
    let mut words = query.split([' ', '/']).filter(|word| !word.is_empty());
    let Some(name) = words.next_back() else { return Vec::new() };

    let scope = match request.namespace.as_str() {
        _ if frame.cluster.can_list_all_namespaces => String::new(),
        "" => frame.cluster.connection.namespace.clone(),
        namespace => namespace.to_owned(),
    };
    let snapshots = RESOURCES.map(|id| frame.list(id, &scope));

    let mut found = Vec::new();
    for (id, snapshot) in RESOURCES.into_iter().zip(&snapshots) {
        let Some(resource) = frame.catalog.get(id) else { continue };
        let names_kind = |word: &str| {
            id.starts_with(word) || resource.info.short_names.iter().any(|short| short == word)
        };

        let objects = snapshot.iter().filter(|object| {
            object.name.contains(name)
                && words.clone().all(|word| names_kind(word) || object.namespace.starts_with(word))
        });
        found.extend(objects.map(|object| (id, object)));
    }

    found.sort_by_cached_key(|(_, object)| {
        let is_here = object.namespace == request.namespace;
        Reverse((object.name == name, is_here, object.name.starts_with(name)))
    });
    let matches = found.into_iter().take(MAX_MATCHES).map(|(id, object)| Match {
        title: object.name.clone(),
        category: match object.namespace.as_str() {
            "" => object.kind().to_owned(),
            namespace => format!("{} in {namespace}", object.kind()),
        },
        href: Route::detail(id, &object.namespace, &object.name).to_string(),
    });
    matches.collect()
}
