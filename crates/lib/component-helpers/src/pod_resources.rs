//! The rule for a pod's effective requests and limits, shared by quota, the scheduler and the node
//! agent.
//!
//! Containers and sidecars run together, so their amounts add up. Init containers run one at a
//! time, alongside the sidecars declared before them (KEP-753). A pod-level amount replaces the
//! container total (KEP-2837), and the RuntimeClass overhead comes on top.
//!
//! Upstream: `PodRequests` and `PodLimits` in `k8s.io/component-helpers/resource`.

use apimachinery::quantity::Quantity;

/// An amount of one resource: a [`Quantity`], or an integer in a unit that the caller chooses.
pub trait Amount: Copy + Ord {
    /// The amount of a resource that is not specified.
    const ZERO: Self;

    /// Returns the sum, saturating on overflow.
    #[must_use]
    fn plus(self, other: Self) -> Self;
}

impl Amount for i64 {
    const ZERO: Self = 0;

    fn plus(self, other: Self) -> Self {
        self.saturating_add(other)
    }
}

impl Amount for Quantity {
    const ZERO: Self = Quantity::ZERO;

    fn plus(self, other: Self) -> Self {
        Quantity::plus(self, other)
    }
}

/// When a container runs during the pod's lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerKind {
    /// An init container, which exits before the next container starts.
    Init,
    /// An init container with `restartPolicy: Always`, which keeps running.
    Sidecar,
    /// A regular container.
    App,
}

impl ContainerKind {
    /// Returns the kind of an entry in `spec.initContainers`, given its `restartPolicy`.
    #[must_use]
    pub fn of_init_container(restart_policy: Option<&str>) -> Self {
        if restart_policy == Some("Always") { Self::Sidecar } else { Self::Init }
    }
}

/// Accumulates a pod's effective request, or limit, of one resource.
#[derive(Debug, Clone, Copy)]
pub struct PodTotal<A> {
    sidecars: A,
    apps: A,
    init_peak: A,
    pod_level: Option<A>,
    overhead: A,
}

impl<A: Amount> Default for PodTotal<A> {
    fn default() -> Self {
        Self {
            sidecars: A::ZERO,
            apps: A::ZERO,
            init_peak: A::ZERO,
            pod_level: None,
            overhead: A::ZERO,
        }
    }
}

impl<A: Amount> PodTotal<A> {
    /// Adds a container's amount. Init containers and sidecars must be added in spec order.
    pub fn add_container(&mut self, kind: ContainerKind, amount: A) {
        if kind == ContainerKind::App {
            self.apps = self.apps.plus(amount);
            return;
        }

        let with_sidecars = amount.plus(self.sidecars);
        self.init_peak = with_sidecars.max(self.init_peak);
        if kind == ContainerKind::Sidecar {
            self.sidecars = with_sidecars;
        }
    }

    /// Sets the amount from `spec.resources`, which replaces the container total.
    pub fn set_pod_level(&mut self, amount: A) {
        self.pod_level = Some(amount);
    }

    /// Sets the amount from `spec.overhead`.
    pub fn set_overhead(&mut self, amount: A) {
        self.overhead = amount;
    }

    /// Returns the effective amount.
    #[must_use]
    pub fn total(&self) -> A {
        let containers = self.init_peak.max(self.sidecars.plus(self.apps));
        self.pod_level.unwrap_or(containers).plus(self.overhead)
    }
}

#[cfg(test)]
mod tests {
    use super::ContainerKind::{App, Init, Sidecar};
    use super::*;

    fn accumulate(containers: &[(ContainerKind, i64)]) -> PodTotal<i64> {
        let mut total = PodTotal::default();
        for (kind, amount) in containers {
            total.add_container(*kind, *amount);
        }
        total
    }

    #[test]
    fn init_container_runs_alongside_earlier_sidecars_only() {
        assert_eq!(accumulate(&[(Sidecar, 1), (Init, 10), (App, 2)]).total(), 11);
        assert_eq!(accumulate(&[(Init, 10), (Sidecar, 1), (App, 2)]).total(), 10);
        assert_eq!(accumulate(&[(Init, 2), (Sidecar, 1), (App, 2), (App, 3)]).total(), 6);
    }

    #[test]
    fn pod_level_amount_replaces_containers_but_not_overhead() {
        let mut total = accumulate(&[(App, 2)]);
        total.set_pod_level(5);
        total.set_overhead(1);
        assert_eq!(total.total(), 6);
    }
}
