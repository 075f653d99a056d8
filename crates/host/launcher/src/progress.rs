//! Progress output of `ironclad up`: one line per component during startup, then a one-line cluster
//! summary.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, Client, InformerSpec};
use daemon::{Clock, Context};
use host::cluster_summary::{NodeSummary, PodSummary, nodes_line, pods_line, restarts_line};
use host::component_status::{ComponentStatus, DaemonReport, NodeProbes, State, names};
use host::connection::local_admin_channel;
use host::data_dir::DataDir;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::watch;

/// Redraw interval during startup.
const STARTUP_REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Redraw interval once the cluster is ready.
const READY_REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// After this many exits, which take about 13 seconds, a daemon that is down is in a crash loop.
const CRASH_LOOP_RESTARTS: u32 = 7;

/// The order in which components are listed, whichever starts first.
const REPORT_ORDER: [&str; 11] = [
    names::STORE,
    names::API_SERVER,
    "api-vip",
    "scheduler",
    "controller-manager",
    "ingress",
    "ingress-vip",
    names::PROXY,
    names::DNS,
    names::NODE_AGENT,
    names::SANDBOX,
];

/// A component that runs in this process.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Component {
    name: &'static str,
    state: ComponentState,
    restarts: u32,
    /// Why it last exited.
    last_error: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ComponentState {
    /// Starting since this monotonic time.
    Starting(Duration),
    /// Running. Holds the startup duration.
    Running(Duration),
    /// Exited with this error, and will be restarted.
    Exited(String),
    /// Running, but its check fails with this error.
    Failing(String),
}

/// The state of all components. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    components: Arc<watch::Sender<Vec<Component>>>,
    node: Arc<watch::Sender<Option<NodeProbes>>>,
    clock: Clock,
    /// See [`DaemonReport::instance`].
    instance: u64,
}

impl Progress {
    pub(crate) fn new(clock: &Clock) -> Self {
        Self {
            components: Arc::default(),
            node: Arc::default(),
            clock: clock.clone(),
            instance: rand::random(),
        }
    }

    fn update(&self, name: &'static str, change: impl FnOnce(&mut Component)) {
        let starting = ComponentState::Starting(self.clock.monotonic());
        self.components.send_modify(|components| {
            let index = components.iter().position(|p| p.name == name).unwrap_or_else(|| {
                components.push(Component {
                    name,
                    state: starting,
                    restarts: 0,
                    last_error: String::new(),
                });
                components.len() - 1
            });
            change(&mut components[index]);
        });
    }

    pub(crate) fn starting(&self, name: &'static str) {
        let now = self.clock.monotonic();
        self.update(name, |component| component.state = ComponentState::Starting(now));
    }

    pub(crate) fn running(&self, name: &'static str) {
        let now = self.clock.monotonic();
        self.update(name, |component| {
            let elapsed = match component.state {
                ComponentState::Starting(since) => now.saturating_sub(since),
                _ => Duration::ZERO,
            };
            component.state = ComponentState::Running(elapsed);
        });
    }

    pub(crate) fn exited(&self, name: &'static str, error: &str) {
        let error = error.to_owned();
        self.update(name, |component| {
            component.last_error.clone_from(&error);
            component.state = ComponentState::Exited(error);
            component.restarts += 1;
        });
    }

    /// Records that a component's check fails, although it has not exited.
    pub(crate) fn failing(&self, name: &'static str, error: String) {
        self.update(name, |component| component.state = ComponentState::Failing(error));
    }

    /// Records how to test this host's node.
    pub(crate) fn set_node(&self, node: Option<NodeProbes>) {
        self.node.send_replace(node);
    }

    /// Waits until every component that has been launched is running.
    pub(crate) async fn wait_until_all_running(&self) {
        let is_running =
            |component: &Component| matches!(component.state, ComponentState::Running(_));

        // We hold the sender, so the channel stays open.
        let mut components = self.components.subscribe();
        let _running = components.wait_for(|all| all.iter().all(is_running)).await;
    }

    /// Returns the state of all components. `is_complete` says that all have been launched.
    pub(crate) fn report(&self, is_complete: bool) -> DaemonReport {
        let status = |component: &Component| {
            let Component { name, state, restarts, last_error } = component;
            let (state, detail) = match state {
                ComponentState::Starting(_) if last_error.is_empty() => {
                    (State::Starting, String::new())
                }
                ComponentState::Starting(_) => (State::Failed, format!("restarting: {last_error}")),
                ComponentState::Running(_) if *restarts == 0 => (State::Ok, String::new()),
                ComponentState::Running(_) => (State::Ok, format!("restarted ×{restarts}")),
                ComponentState::Exited(error) => (State::Failed, format!("exited: {error}")),
                ComponentState::Failing(error) => (State::Failed, error.clone()),
            };
            ComponentStatus::new(name, state, detail)
        };

        let mut components: Vec<_> = self.components.borrow().iter().map(status).collect();
        components.sort_by_key(|component| REPORT_ORDER.iter().position(|n| *n == component.name));
        let is_crashing = |component: &&Component| {
            let is_down =
                matches!(component.state, ComponentState::Starting(_) | ComponentState::Exited(_));
            is_down && component.restarts >= CRASH_LOOP_RESTARTS
        };
        DaemonReport {
            routes: Vec::new(),
            is_complete,
            crash_loop: self.components.borrow().iter().find(is_crashing).map(status),
            components,
            instance: self.instance,
            node: self.node.borrow().clone(),
        }
    }

    /// Prints progress until shutdown: redrawn in place on a terminal, and line by line otherwise.
    /// `pending` names what the host is waiting for, and becomes `None` when it is ready.
    ///
    /// Only a terminal gets the live summary, because watching all pods adds about 10% to the cost
    /// of pod writes.
    pub(crate) async fn show(
        self,
        data_dir: DataDir,
        pending: watch::Receiver<Option<String>>,
        ctx: Context,
    ) {
        let screen = live_message();
        let is_terminal = !screen.is_hidden();
        let mut log = PlainOutput::default();
        let mut components = self.components.subscribe();
        let mut cache = None;
        let mut was_ready = false;

        while !ctx.shutdown.is_cancelled() {
            let snapshot = components.borrow_and_update().clone();
            let pending = pending.borrow().clone();
            let is_up = pending.is_none();
            if cache.is_none() && is_up && is_terminal {
                cache = watch_cluster(&data_dir, &ctx);
            }

            let now = self.clock.monotonic();

            if is_terminal {
                if !was_ready {
                    let mut lines = component_lines(&snapshot, now);
                    lines.push(pending.unwrap_or_default());
                    screen.set_message(lines.join("\n"));
                }
                if is_up && !was_ready {
                    // Make the component lines permanent.
                    let startup = screen.message();
                    screen.set_message("");
                    screen.println(format!("{startup}\n{}", ready_message(now, &data_dir)));
                }
                if let Some(cache) = &cache {
                    let (nodes, pods) = cluster_summary(cache);
                    screen.set_message(status_line(&nodes, &pods, &snapshot));
                }
            } else {
                log.print_changes(&snapshot);
                if is_up && !was_ready {
                    print(&format!("{}\n", ready_message(now, &data_dir)));
                }
            }

            was_ready |= is_up;
            let pause = if was_ready { READY_REDRAW_INTERVAL } else { STARTUP_REDRAW_INTERVAL };
            tokio::select! {
                () = ctx.shutdown.cancelled() => {}
                changed = components.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause), if is_terminal || !was_ready => {}
            }
        }
    }
}

fn ready_message(elapsed: Duration, data_dir: &DataDir) -> String {
    let seconds = elapsed.as_secs_f64();
    if !data_dir.kubeconfig().exists() {
        return format!("The node is ready after {seconds:.1}s.");
    }

    format!(
        "The cluster is ready after {seconds:.1}s. In another terminal:\n  \
         export KUBECONFIG={}",
        data_dir.kubeconfig().display()
    )
}

/// Renders one status line per component.
fn component_lines(components: &[Component], now: Duration) -> Vec<String> {
    let width = components.iter().map(|p| p.name.len()).max().unwrap_or(0);
    let line = |component: &Component| {
        let (mark, text) = match &component.state {
            ComponentState::Starting(since) => {
                ("…", format!("{:.1}s", now.saturating_sub(*since).as_secs_f64()))
            }
            ComponentState::Running(elapsed) => ("✓", format!("{:.1}s", elapsed.as_secs_f64())),
            ComponentState::Exited(error) | ComponentState::Failing(error) => ("✗", error.clone()),
        };
        format!("{mark} {:<width$}  {text}", component.name)
    };
    components.iter().map(line).collect()
}

/// Watches nodes and pods. Returns `None` on a worker, which may not.
fn watch_cluster(data_dir: &DataDir, ctx: &Context) -> Option<Cache> {
    let client = Client::new(local_admin_channel(data_dir).ok()?, "ironclad");
    let pods = InformerSpec::<Pod>::all().project(&["status.phase", "status.containerStatuses"]);
    let nodes = InformerSpec::<Node>::all().project(&["status.conditions"]);

    Some(Cache::builder(client).kind(nodes).kind(pods).start(ctx))
}

fn cluster_summary(cache: &Cache) -> (Vec<NodeSummary>, Vec<PodSummary>) {
    let nodes = cache.list::<Node>().iter().map(|n| NodeSummary::from(n.as_ref())).collect();
    let pods = cache.list::<Pod>();
    (nodes, pods.iter().map(|p| PodSummary::from(p.as_ref())).collect())
}

/// Renders the one-line cluster summary.
fn status_line(nodes: &[NodeSummary], pods: &[PodSummary], components: &[Component]) -> String {
    let mut segments = vec![nodes_line(nodes), pods_line(pods)];
    segments.extend(restarts_line(pods));

    for component in components {
        match (&component.state, component.restarts) {
            (ComponentState::Exited(error), _) => {
                segments.push(format!("{} exited: {error}", component.name))
            }
            (_, 0) => {}
            (_, restarts) => segments.push(format!("{} restarted ×{restarts}", component.name)),
        }
    }

    segments.join(" · ")
}

/// Writes to standard output, ignoring errors: a closed terminal or full disk must not stop the
/// cluster.
fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ignored = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Returns a message on standard output that is redrawn in place. It is hidden without a terminal.
fn live_message() -> ProgressBar {
    let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
    ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout())
        .with_style(style)
        .with_finish(ProgressFinish::Abandon)
}

/// Prints state changes line by line when the output is not a terminal.
#[derive(Debug, Default)]
struct PlainOutput {
    components: Vec<Component>,
}

impl PlainOutput {
    fn print_changes(&mut self, components: &[Component]) {
        for component in components.iter().filter(|p| !self.components.contains(p)) {
            match &component.state {
                ComponentState::Starting(_) => {}
                ComponentState::Failing(error) => {
                    print(&format!("{} is not ready: {error}\n", component.name))
                }
                ComponentState::Running(elapsed) => {
                    print(&format!(
                        "{} started in {:.1}s\n",
                        component.name,
                        elapsed.as_secs_f64()
                    ));
                }
                ComponentState::Exited(error) => {
                    print(&format!("{} exited: {error}\n", component.name))
                }
            }
        }

        self.components = components.to_vec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, phase: &str, restarts: i32) -> PodSummary {
        PodSummary { name: name.into(), phase: phase.into(), restarts }
    }

    #[test]
    fn components_show_startup_times() {
        let clock = Clock::manual(jiff::Timestamp::UNIX_EPOCH);
        let progress = Progress::new(&clock);
        progress.starting("store");
        clock.advance(Duration::from_millis(400));
        progress.running("store");
        progress.starting("API server");
        clock.advance(Duration::from_millis(200));

        let components = progress.components.borrow().clone();
        let lines = component_lines(&components, clock.monotonic());
        assert_eq!(lines, ["✓ store       0.4s", "… API server  0.2s"]);
    }

    #[test]
    fn status_line_summarises_cluster() {
        let progress = Progress::new(&Clock::manual(jiff::Timestamp::UNIX_EPOCH));
        let line = |nodes: &[NodeSummary], pods: &[PodSummary]| {
            status_line(nodes, pods, &progress.components.borrow().clone())
        };
        assert_eq!(line(&[], &[]), "no nodes · pods 0 running");

        let node = NodeSummary { name: "n".into(), ready: true };
        let pods = [pod("a", "Running", 0), pod("b", "Pending", 2)];
        let want = "node n Ready · pods 1 running, 1 pending · restarted b ×2";
        assert_eq!(line(std::slice::from_ref(&node), &pods), want);
        progress.running("proxy");
        progress.exited("proxy", "no nft");
        assert!(line(&[], &[]).ends_with("proxy exited: no nft"));
        progress.running("proxy");
        assert!(line(&[], &[]).ends_with("proxy restarted ×1"));
    }
}
