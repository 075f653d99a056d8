//! The context of a client command: the cluster connection, the namespace, and the resolution of
//! resource arguments.

use std::path::PathBuf;

use anyhow::{Context as _, bail};
use apimachinery::value::Value;
use client::client::Scope;
use client::{Client, Kind};
use daemon::Channel;
use tokio::sync::RwLock;
use wire::apiserver::ResourceKind;
use wire::apiserver::diagnosis_client::DiagnosisClient;
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::placement_client::PlacementClient;

use host::connection::ClusterSelection;
use host::data_dir::DataDir;

/// The name under which the CLI owns fields.
pub(crate) const FIELD_MANAGER: &str = "ironclad";

/// Maximum size of a streamed message.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The flags that select the cluster.
#[derive(Debug, Clone, clap::Args)]
pub struct ConnectionFlags {
    /// Kubeconfig file [default: KUBECONFIG, the data directory's, or ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context in the kubeconfig [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Data directory of a cluster on this host; overrides KUBECONFIG [default: /var/lib/ironclad
    /// for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl ConnectionFlags {
    /// Returns the selected cluster.
    pub fn selection(&self) -> ClusterSelection {
        let Self { kubeconfig, context, data_dir } = self.clone();
        ClusterSelection { kubeconfig, data_dir, context }
    }
}

/// The flags that select the cluster and namespace.
#[derive(Debug, Clone, clap::Args)]
pub struct ClusterFlags {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Namespace [default: from the kubeconfig's current context, or "default"]
    #[arg(long, short)]
    pub namespace: Option<String>,
}

impl ClusterFlags {
    /// Returns the selected cluster.
    pub fn selection(&self) -> ClusterSelection {
        self.connection.selection()
    }
}

/// A connection to the selected cluster.
#[derive(Debug)]
pub struct Session {
    /// The client, whose field manager is `ironclad`.
    pub client: Client,
    /// The selected namespace.
    pub namespace: String,
    /// The cluster's data directory, if this is one of its control-plane hosts.
    pub local: Option<DataDir>,
    channel: Channel,
    /// Cached discovery results, refreshed when a lookup fails.
    kinds: RwLock<Vec<ResourceKind>>,
}

/// Returns the group, version and resource of a discovery entry.
pub(crate) fn kind_of(discovered: &ResourceKind) -> Kind {
    let resource = discovered.resource.clone().unwrap_or_default();
    Kind { group: resource.group, version: resource.version, resource: resource.resource }
}

/// Returns the singular name with its group, such as `deployment.apps`.
pub(crate) fn qualified_singular(discovered: &ResourceKind) -> String {
    match discovered.resource.as_ref().map_or("", |r| r.group.as_str()) {
        "" => discovered.singular.clone(),
        group => format!("{}.{group}", discovered.singular),
    }
}

/// Parses an object's JSON.
pub(crate) fn parse_object(object: &wire::apiserver::Object) -> anyhow::Result<Value> {
    apimachinery::codec::json::parse(&object.json).map_err(|error| anyhow::anyhow!("{error}"))
}

/// Returns the list at `path`, or an empty slice.
pub(crate) fn items<'a>(value: &'a Value, path: &[&str]) -> &'a [Value] {
    value.at(path).map(Value::items).unwrap_or_default()
}

impl Session {
    /// Connects to the cluster that the flags select.
    pub async fn open(target: &ClusterFlags) -> anyhow::Result<Self> {
        let cluster = target.connection.selection().resolve()?;
        let (channel, kinds) = cluster.open().await?;
        let namespace = target.namespace.clone().or(cluster.connection.namespace);

        Ok(Self {
            client: Client::new(channel.clone(), FIELD_MANAGER),
            namespace: namespace.unwrap_or_else(|| "default".to_owned()),
            local: cluster.local,
            channel,
            kinds: RwLock::new(kinds),
        })
    }

    /// Returns the connection, for requests that are not gRPC.
    #[must_use]
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns the cluster's data directory, or an error that says that `action` needs it.
    pub fn require_local(&self, action: &str) -> anyhow::Result<&DataDir> {
        self.local.as_ref().with_context(|| {
            format!(
                "{action} needs the cluster's data directory. Run it with sudo on a control-plane \
                 host, and pass --data-dir if the cluster does not use the default."
            )
        })
    }

    /// Returns a client for logs, exec and attach streams.
    pub(crate) fn node_client(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a client for the scheduler's placement explanations.
    pub(crate) fn placement_client(&self) -> PlacementClient<Channel> {
        PlacementClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a client for root cause analysis.
    pub(crate) fn diagnosis_client(&self) -> DiagnosisClient<Channel> {
        DiagnosisClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns the first resource in discovery order that satisfies `predicate`. Refreshes
    /// discovery once if there is none.
    async fn find_resource(
        &self,
        predicate: impl Fn(&ResourceKind) -> bool,
    ) -> anyhow::Result<Option<ResourceKind>> {
        for refresh in [false, true] {
            if refresh || self.kinds.read().await.is_empty() {
                *self.kinds.write().await = self.client.resources().await?;
            }

            let kinds = self.kinds.read().await;
            if let Some(first) = kinds.iter().find(|k| predicate(k)) {
                return Ok(Some(first.clone()));
            }
        }

        Ok(None)
    }

    /// Resolves a resource by plural, singular, short name or kind, optionally with version and
    /// group.
    pub(crate) async fn resolve_resource(
        &self,
        resource_name: &str,
    ) -> anyhow::Result<ResourceKind> {
        let resource = self.find_resource(|k| is_named(k, resource_name)).await?;
        resource
            .with_context(|| format!("the server doesn't have a resource type {resource_name:?}"))
    }

    /// Resolves the resource of a manifest from its `apiVersion` and `kind`.
    pub(crate) async fn resource_for_object(&self, object: &Value) -> anyhow::Result<ResourceKind> {
        let (api_version, kind) = apimachinery::meta::type_meta(object);
        if kind.is_empty() || api_version.is_empty() {
            bail!("the object must have apiVersion and kind");
        }

        let (group, version) = apimachinery::meta::split_api_version(api_version);
        let has_same_type = |k: &ResourceKind| {
            let resource = k.resource.as_ref();
            k.kind == kind && resource.is_some_and(|r| r.group == group && r.version == version)
        };

        let matching = self.find_resource(has_same_type).await?;
        matching.with_context(|| format!("no matches for kind {kind:?} in version {api_version:?}"))
    }

    /// Resolves a comma-separated list of resources. A category expands to all of its resources.
    async fn resolve_resources(&self, resource_names: &str) -> anyhow::Result<Vec<ResourceKind>> {
        let mut resources = Vec::new();
        for resource_name in resource_names.split(',').filter(|w| !w.is_empty()) {
            if self.kinds.read().await.is_empty() {
                *self.kinds.write().await = self.client.resources().await?;
            }

            let kinds = self.kinds.read().await.clone();
            let of_category: Vec<ResourceKind> = kinds
                .into_iter()
                .filter(|k| k.categories.iter().any(|c| c == resource_name))
                .collect();

            if of_category.is_empty() {
                resources.push(self.resolve_resource(resource_name).await?);
            }

            for kind in of_category {
                let is_duplicate =
                    |k: &ResourceKind| k.kind == kind.kind && group(k) == group(&kind);
                if !resources.iter().any(is_duplicate) {
                    resources.push(kind);
                }
            }
        }

        Ok(resources)
    }

    /// Resolves arguments of the form `TYPE NAME...` or `TYPE/NAME...`. A missing name means all
    /// objects.
    pub(crate) async fn resolve_args(
        &self,
        args: &[String],
    ) -> anyhow::Result<Vec<(ResourceKind, Option<String>)>> {
        let mut targets = Vec::new();
        for (kind, name) in split_args(args)? {
            for discovered in self.resolve_resources(&kind).await? {
                targets.push((discovered, name.clone()));
            }
        }

        Ok(targets)
    }

    /// Resolves arguments to exactly one object. A bare name is of the resource `default`.
    pub(crate) async fn resolve_one(
        &self,
        args: &[String],
        default: &str,
    ) -> anyhow::Result<(ResourceKind, String)> {
        if let [arg] = args
            && !default.is_empty()
            && !arg.contains('/')
        {
            return Ok((self.resolve_resource(default).await?, arg.clone()));
        }

        match self.resolve_args(args).await?.as_slice() {
            [(discovered, Some(name))] => Ok((discovered.clone(), name.clone())),
            [(_, None)] => bail!("resource name may not be empty"),
            _ => bail!("expected exactly one object, as kind/name"),
        }
    }

    /// Returns the request scope for a resource: the session's namespace, unless the resource is
    /// cluster-scoped.
    pub(crate) fn scope(&self, discovered: &ResourceKind) -> Scope {
        let namespace = if discovered.namespaced { self.namespace.clone() } else { String::new() };
        Scope { namespace, ..Scope::default() }
    }

    /// Reads one object.
    pub(crate) async fn get(&self, discovered: &ResourceKind, name: &str) -> anyhow::Result<Value> {
        let namespace = self.scope(discovered).namespace;
        parse_object(&self.client.get_raw(&kind_of(discovered), &namespace, name).await?)
    }

    /// Lists the objects of the resource called `resource_name`.
    pub(crate) async fn list(
        &self,
        resource_name: &str,
        scope: &Scope,
    ) -> anyhow::Result<Vec<Value>> {
        let discovered = self.resolve_resource(resource_name).await?;
        let (objects, _) = self.client.list_raw(&kind_of(&discovered), scope).await?;
        objects.iter().map(parse_object).collect()
    }

    /// Resolves arguments to a pod: the named pod, or one selected by a workload or Service.
    pub(crate) async fn resolve_pod(&self, args: &[String]) -> anyhow::Result<Value> {
        let (discovered, name) = self.resolve_one(args, "pods").await?;
        let object = self.get(&discovered, &name).await?;
        if discovered.kind == "Pod" {
            return Ok(object);
        }

        let labels = pod_selector(&object).with_context(|| {
            format!(
                "cannot get the pods of {}/{name}: it has no selector",
                qualified_singular(&discovered)
            )
        })?;

        let scope = Scope { labels, ..self.scope(&discovered) };
        let mut pods = self.list("pods", &scope).await?;

        // Prefer pods that are not terminating, then running pods, then older ones.
        pods.sort_by_key(|pod| {
            let running = pod.str_at(&["status", "phase"]) == Some("Running");
            let created =
                apimachinery::meta::creation_timestamp(pod).unwrap_or_default().to_owned();
            (apimachinery::meta::deletion_timestamp(pod).is_some(), !running, created)
        });

        let Some(first) = pods.into_iter().next() else {
            bail!("{}/{name} has no pods", qualified_singular(&discovered));
        };

        Ok(first)
    }
}

fn group(discovered: &ResourceKind) -> &str {
    discovered.resource.as_ref().map_or("", |r| r.group.as_str())
}

/// Returns whether a name such as `pods`, `Pod`, `po`, `deployments.apps` or `deployments.v1.apps`
/// refers to the resource.
fn is_named(discovered: &ResourceKind, resource_name: &str) -> bool {
    let resource_name = resource_name.to_lowercase();
    let resource = discovered.resource.clone().unwrap_or_default();
    let (name, rest) = resource_name.split_once('.').unwrap_or((&resource_name, ""));
    let versioned = format!("{}.{}", resource.version, resource.group);
    let group_matches =
        rest.is_empty() || rest == resource.group || rest == versioned.trim_end_matches('.');

    let name_matches = resource.resource == name
        || discovered.singular == name
        || discovered.kind.to_lowercase() == name
        || discovered.short_names.iter().any(|s| s == name);
    group_matches && name_matches
}

/// Splits arguments into resource types (still comma-separated) and names.
fn split_args(args: &[String]) -> anyhow::Result<Vec<(String, Option<String>)>> {
    let slash_count = args.iter().filter(|w| w.contains('/')).count();
    if slash_count == 0 {
        let Some((kinds, names)) = args.split_first() else {
            bail!("You must specify the type of resource: ironclad get pods");
        };
        if names.is_empty() {
            return Ok(vec![(kinds.clone(), None)]);
        }

        return Ok(names.iter().map(|name| (kinds.clone(), Some(name.clone()))).collect());
    }

    let pair = |arg: &String| match arg.split_once('/') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() && !name.contains('/') => {
            Ok((kind.to_owned(), Some(name.to_owned())))
        }
        Some(_) => bail!("arguments in resource/name form must have a single resource and name"),
        None => bail!(
            "there is no need to specify a resource type as a separate argument when passing \
             arguments in resource/name form"
        ),
    };
    args.iter().map(pair).collect()
}

/// Returns an object's pod selector as a string.
pub(crate) fn pod_selector(object: &Value) -> Option<String> {
    let selector = object.at(&["spec", "selector"])?;
    if !selector.has("matchLabels") && !selector.has("matchExpressions") {
        // Services and ReplicationControllers use a plain label map.
        let labels: Vec<String> =
            selector.members().map(|(k, v)| format!("{k}={}", v.text())).collect();
        return (!labels.is_empty()).then(|| labels.join(","));
    }

    let parsed = apimachinery::selector::LabelSelector::from_object(selector).ok()?;
    Some(parsed.to_string()).filter(|s| !s.is_empty())
}

/// Returns the named container or the pod's default one. Prints a note to standard error if there
/// were several to choose from.
pub(crate) fn default_container(pod: &Value, requested: Option<&str>) -> String {
    if let Some(name) = requested {
        return name.to_owned();
    }

    let names: Vec<&str> =
        items(pod, &["spec", "containers"]).iter().filter_map(|c| c.str_at(&["name"])).collect();
    let annotated = apimachinery::meta::annotation(pod, "kubectl.kubernetes.io/default-container");
    let chosen = annotated.filter(|name| names.contains(name)).or(names.first().copied());
    let chosen = chosen.unwrap_or_default();

    if names.len() > 1 && annotated.is_none() {
        eprintln!("Defaulted container {chosen:?} out of: {}", names.join(", "));
    }

    chosen.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> String {
        let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
        match split_args(&words) {
            Ok(pairs) => pairs
                .iter()
                .map(|(kind, name)| format!("{kind}/{}", name.as_deref().unwrap_or("*")))
                .collect::<Vec<_>>()
                .join(" "),
            Err(error) => error.to_string().chars().take(20).collect(),
        }
    }

    #[test]
    fn arguments_split_into_types_and_names() {
        for (text, want) in [
            ("pods", "pods/*"),
            ("pods,svc", "pods,svc/*"),
            ("pods a b", "pods/a pods/b"),
            ("pod/a svc/b", "pod/a svc/b"),
            ("pod/a b", "there is no need to "),
            ("pod/", "arguments in resourc"),
        ] {
            assert_eq!(words(text), want, "{text}");
        }
    }

    #[test]
    fn resources_match_all_name_forms() {
        let resource = wire::apiserver::Resource {
            group: "apps".into(),
            version: "v1".into(),
            resource: "deployments".into(),
        };

        let discovered = ResourceKind {
            resource: Some(resource),
            kind: "Deployment".into(),
            singular: "deployment".into(),
            short_names: vec!["deploy".into()],
            ..ResourceKind::default()
        };

        for word in ["deploy", "Deployment", "deployments.apps", "deployment.v1.apps"] {
            assert!(is_named(&discovered, word), "{word}");
        }
        for word in ["deployments.batch", "deployments.v2.apps", "pods"] {
            assert!(!is_named(&discovered, word), "{word}");
        }
    }

    #[test]
    fn selectors_of_workloads_and_services() {
        let read =
            |text: &str| pod_selector(&apimachinery::codec::json::parse(text.as_bytes()).unwrap());
        assert_eq!(read(r#"{"spec":{"selector":{"a":"b"}}}"#).as_deref(), Some("a=b"));

        let labels = r#"{"spec":{"selector":{"matchLabels":{"a":"b"}}}}"#;
        assert_eq!(read(labels).as_deref(), Some("a=b"));
        assert_eq!(read(r#"{"spec":{"selector":{}}}"#), None);
        assert_eq!(read(r#"{"spec":{}}"#), None);
    }
}
