//! Serves NodePorts on the loopback address in the nftables and IPVS modes.
//!
//! DNAT from 127.0.0.1 needs the `route_localnet` sysctl. That also lets neighboring hosts reach
//! whatever listens on 127.0.0.1 (CVE-2020-8558), unless a filter rule stops them, and other
//! software can flush that rule. The proxy listens on the ports instead and relays the traffic,
//! which needs no sysctl and also works for `::1`.

use std::collections::BTreeSet;

use daemon::Context;

use super::nftables::IpFamily;
use super::userspace::UserspaceProxy;
use crate::error::{Error, Result};
use crate::model::{Backend, Frontend, ServiceModel};

/// The loopback listeners of one IP family.
pub(super) struct LocalhostNodePorts<A> {
    proxy: UserspaceProxy<A>,
    /// One frontend on the loopback address for each NodePort.
    model: ServiceModel<A>,
}

impl<A: IpFamily> LocalhostNodePorts<A> {
    pub(super) fn new(ctx: &Context) -> Result<Self> {
        Ok(Self {
            proxy: UserspaceProxy::on_host(ctx).map_err(Error::Userspace)?,
            model: ServiceModel::default(),
        })
    }

    /// Replaces the NodePorts of `old` with those of `new`, or all of them if `old` is `None`.
    pub(super) async fn sync(
        &mut self,
        old: Option<&ServiceModel<A>>,
        new: &ServiceModel<A>,
    ) -> Result<()> {
        let mut is_changed = old.is_none();
        match old {
            None => self.model.frontends.clear(),
            Some(old) => {
                for (frontend, _) in on_loopback(old) {
                    is_changed |= self.model.frontends.remove(&frontend).is_some();
                }
            }
        }

        for (frontend, backend) in on_loopback(new) {
            self.model.frontends.insert(frontend, backend.clone());
            is_changed = true;
        }

        if is_changed || self.has_failed_listeners() {
            self.proxy
                .sync(self.model.clone(), &BTreeSet::new())
                .await
                .map_err(Error::Userspace)?;
        }
        Ok(())
    }

    /// Returns whether another process has one of the ports, so that `sync` must be repeated.
    pub(super) fn has_failed_listeners(&self) -> bool {
        self.proxy.has_failed_listeners()
    }
}

/// Returns the model's NodePorts as frontends on the loopback address.
fn on_loopback<A: IpFamily>(
    model: &ServiceModel<A>,
) -> impl Iterator<Item = (Frontend<A>, &Backend<A>)> {
    model.frontends.iter().filter_map(|(frontend, backend)| match *frontend {
        Frontend::NodePort(protocol, port) if !backend.host_port => {
            Some((Frontend::Address(A::LOOPBACK.base, protocol, port), backend))
        }
        _ => None,
    })
}
