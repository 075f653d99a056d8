//! The controller's informers. They start in stages, so that a cluster that does not use the
//! controller pays little for it.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::client::Object;
use client::informer::{CacheBuilder, service_key_index};
use client::{Cache, Client, InformerSpec, Key, ingress_ports};
use collect_btree::CollectBTree as _;
use daemon::Context;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kinds::HostnameClaim;
use kinds::host::{DaemonState, Host};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;
use well_known::ingress_nodes;

use super::compiler::{ClusterView, owned_ingresses};
use super::hostname_claims::namespace_informer;
use crate::config::{Config, Role};
use crate::gateway::has_own_gateway;
use crate::gateway::resources::{
    BackendTLSPolicy, CustomResourceDefinition, GRPCRoute, Gateway, GatewayClass, HTTPRoute,
    ListenerSet, ReferenceGrant, TCPRoute, TLSRoute, UDPRoute,
};
use crate::inputs::dependencies::Dependencies;
use crate::inputs::nodes::{self, NodeInfo};
use crate::inputs::{SERVICE_INDEX, secrets};

const CRD_FIELDS: [&str; 4] = [
    "spec.versions.name",
    "spec.versions.served",
    "status.conditions.status",
    "status.conditions.type",
];

pub(super) struct Informers {
    /// Ingresses, IngressClasses and CRDs.
    base: Cache,
    /// Starts with the first Ingress or Gateway of this controller.
    core: Option<Cache>,
    /// Starts with `core` on a control-plane host. Nothing waits for it.
    hosts: Option<Cache>,
    gateway_api: GatewayInformers,
    /// Replaces `gateway_api` once it has synced.
    pending: Option<GatewayInformers>,
    dependencies: Arc<Dependencies>,
    role: Role,
    nginx_class: bool,
    client: Client,
    wake: watch::Sender<()>,
    ctx: Context,
}

/// The informers of the Gateway API's installed kinds.
struct GatewayInformers {
    kinds: Vec<&'static str>,
    cache: Cache,
    _stop: Option<DropGuard>,
}

/// Collects informers, and their kinds.
struct KindSelection<'a> {
    base: &'a Cache,
    builder: CacheBuilder,
    kinds: Vec<&'static str>,
}

impl KindSelection<'_> {
    fn with<T: Object>(mut self, spec: InformerSpec<T>) -> Self {
        self.kinds.push(T::KIND);
        Self { builder: self.builder.kind(spec), ..self }
    }

    fn with_custom<T: Object>(self) -> Self {
        let crd = self
            .base
            .get::<CustomResourceDefinition>("", &format!("{}.{}", T::URL_PATH_SEGMENT, T::GROUP));
        match crd.is_some_and(|crd| crd.serves(T::VERSION)) {
            true => self.with(InformerSpec::<T>::all().skip_undecodable()),
            false => self,
        }
    }
}

/// Returns whether a host's agent has seen one of its daemons fail. A report that is missing or
/// stale stops no traffic.
fn is_failing(host: &Host, daemon: &str) -> bool {
    let state = host.daemon(daemon).map(|daemon| daemon.state);
    matches!(state, Some(DaemonState::Degraded | DaemonState::Failed))
}

impl Informers {
    /// Starts the first stage. `wake` is notified of each change that matters.
    pub(super) fn start(
        config: &Config,
        client: &Client,
        wake: &watch::Sender<()>,
        ctx: &Context,
    ) -> Self {
        let base = Cache::builder(client.clone())
            .kind::<Ingress>(InformerSpec::all())
            .kind::<IngressClass>(InformerSpec::all())
            .kind::<CustomResourceDefinition>(InformerSpec::all().project(&CRD_FIELDS))
            .start_with_fast_reconnect(ctx);

        let informers = Self {
            base,
            core: None,
            hosts: None,
            gateway_api: GatewayInformers { kinds: Vec::new(), cache: Cache::fake(), _stop: None },
            pending: None,
            dependencies: Arc::default(),
            role: config.role,
            nginx_class: config.nginx_class,
            client: client.clone(),
            wake: wake.clone(),
            ctx: ctx.clone(),
        };
        for kind in ["Ingress", "IngressClass", "CustomResourceDefinition"] {
            informers.wake_on(&informers.base, kind, |_| true);
        }
        informers.wake_on_sync(&informers.base, ctx);
        informers
    }

    pub(super) fn base(&self) -> &Cache {
        &self.base
    }

    pub(super) fn core(&self) -> Option<&Cache> {
        self.core.as_ref()
    }

    /// Starts the informers that have become necessary, and returns those that have synced. While
    /// `is_starting`, waits for all, so that the first table lacks no route. It is cancel safe.
    pub(super) async fn view(&mut self, is_starting: bool) -> ClusterView {
        self.base.wait_for_sync().await;

        loop {
            let changes = self.wake.subscribe();
            self.update_gateway_informers();
            let Some(pending) = self.pending.as_ref().map(|pending| pending.cache.clone()) else {
                break;
            };

            if pending.is_synced() {
                self.gateway_api = self.pending.take().expect("it was checked above");
            } else if is_starting {
                // A CRD may be deleted meanwhile.
                let _changed = { changes }.changed().await;
            } else {
                break;
            }
        }

        // A worker needs the control plane's settings to tell which Ingresses to serve.
        let is_needed = || {
            self.role == Role::Worker
                || self.gateway_api.cache.has_kind("Namespace")
                || !owned_ingresses(&self.base, self.nginx_class).is_empty()
        };
        if self.core.is_none() && is_needed() {
            let core = self.start_core();
            self.wake_on_sync(&core, &self.ctx);
            self.core = Some(core);
            self.hosts = (self.role == Role::ControlPlane).then(|| self.start_hosts());
        }

        if let Some(core) = &self.core {
            core.wait_for_sync().await;
        }

        ClusterView {
            base: self.base.clone(),
            core: self.core.clone(),
            failing_hosts: self.hosts_with_failing("ingress"),
            only_hosts: None,
            gateway_api: self.gateway_api.cache.clone(),
            dependencies: self.dependencies.clone(),
        }
    }

    /// Makes `pending` match the installed CRDs. Routes are watched from the first Gateway on.
    fn update_gateway_informers(&mut self) {
        let selection = KindSelection {
            base: &self.base,
            builder: Cache::builder(self.client.clone()),
            kinds: Vec::new(),
        };
        let mut selection = selection.with_custom::<GatewayClass>().with_custom::<Gateway>();

        let current = &self.gateway_api.cache;
        if current.has_kind("Namespace") || has_own_gateway(current) {
            selection = selection
                .with_custom::<ListenerSet>()
                .with_custom::<HTTPRoute>()
                .with_custom::<GRPCRoute>()
                .with_custom::<TLSRoute>()
                .with_custom::<TCPRoute>()
                .with_custom::<UDPRoute>()
                .with_custom::<ReferenceGrant>()
                .with_custom::<BackendTLSPolicy>()
                .with(namespace_informer());
            if self.role == Role::ControlPlane {
                selection = selection.with(
                    InformerSpec::<ConfigMap>::all()
                        .skip_undecodable()
                        .trim(secrets::trim_config_map),
                );
            }
        }

        let KindSelection { builder, kinds, .. } = selection;
        self.pending.take_if(|pending| pending.kinds != kinds);
        if self.pending.is_some() || kinds == self.gateway_api.kinds {
            return;
        }

        let scope = self.ctx.scoped(self.ctx.shutdown.child_token());
        let cache = builder.start(&scope);
        for &kind in &kinds {
            let dependencies = self.dependencies.clone();
            self.wake_on(&cache, kind, move |change| {
                kind != "ConfigMap" || dependencies.contains(kind, change.key)
            });
        }

        self.wake_on_sync(&cache, &scope);
        self.pending =
            Some(GatewayInformers { kinds, cache, _stop: Some(scope.shutdown.drop_guard()) });
    }

    fn start_core(&self) -> Cache {
        let mut secret_spec =
            InformerSpec::<Secret>::all().skip_undecodable().trim(secrets::trim_secret);
        if self.role == Role::Worker {
            let copies = format!("type={}", ingress_nodes::SECRET_COPY_TYPE);
            secret_spec = secret_spec.namespace(ingress_nodes::NAMESPACE).fields(&copies);
        }
        let core = Cache::builder(self.client.clone())
            .kind::<Service>(InformerSpec::all())
            .kind::<EndpointSlice>(InformerSpec::all().index(SERVICE_INDEX, service_key_index))
            .kind::<Node>(InformerSpec::all().follow(&nodes::FIELDS))
            .kind(namespace_informer())
            .kind::<HostnameClaim>(InformerSpec::all().skip_undecodable())
            .kind(secret_spec)
            .start_with_fast_reconnect(&self.ctx);

        // Any Service may take or free one of the hosts' ports.
        self.wake_on(&core, "Service", |_| true);
        self.wake_on(&core, "Namespace", |_| true);
        self.wake_on(&core, "HostnameClaim", |_| true);
        self.wake_on(&core, "Node", |change| {
            change.old_as().map(NodeInfo::of) != change.new_as().map(NodeInfo::of)
        });

        let dependencies = self.dependencies.clone();
        self.wake_on(&core, "Secret", move |change| {
            dependencies.contains("Secret", change.key)
                || change.latest_as().is_some_and(secrets::is_for_workers)
        });

        let dependencies = self.dependencies.clone();
        let always = [
            Key::new("default", "kubernetes"),
            Key::new(ingress_ports::NAMESPACE, ingress_ports::NAME),
        ];
        self.wake_on(&core, "EndpointSlice", move |change| {
            let mut versions = [change.old_as(), change.new_as()].into_iter().flatten();
            always.contains(change.key)
                || versions.any(|slice| dependencies.contains_service_of(slice))
        });
        core
    }

    /// Returns the names of the hosts on which `daemon` does not work.
    pub(super) fn hosts_with_failing(&self, daemon: &str) -> BTreeSet<String> {
        let hosts = self.hosts.iter().flat_map(Cache::list::<Host>);
        hosts
            .filter(|host| is_failing(host, daemon))
            .map(|host| host.name().to_owned())
            .collect_set()
    }

    fn start_hosts(&self) -> Cache {
        let spec = InformerSpec::<Host>::all().skip_undecodable().follow(&["status.daemons"]);
        let hosts = Cache::builder(self.client.clone()).kind(spec).start(&self.ctx);

        self.wake_on(&hosts, "Host", |change| {
            let failures = |host| ["ingress", "apiserver"].map(|daemon| is_failing(host, daemon));
            change.old_as().map(failures) != change.new_as().map(failures)
        });
        hosts
    }

    fn wake_on_sync(&self, cache: &Cache, ctx: &Context) {
        let cache = cache.clone();
        let wake = self.wake.clone();
        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
            cache.wait_for_sync().await;
            wake.send_replace(());
        }));
    }

    fn wake_on(
        &self,
        cache: &Cache,
        kind: &str,
        matters: impl Fn(&client::informer::Delta<'_>) -> bool + Send + Sync + 'static,
    ) {
        let wake = self.wake.clone();
        cache.on_change_by_kind(kind, move |change| {
            if matters(change) {
                wake.send_replace(());
            }
        });
    }
}
