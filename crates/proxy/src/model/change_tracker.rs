//! The fronts of all Services, kept so that a change costs what it changes, however many there are. Pure.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use client::Key;

use crate::model::{Address, Backend, Check, Front, Model};

/// What every Service asks for. Where two want the same front, the one has it whose cluster IP it is, or the first by name.
#[derive(Debug)]
pub struct Fronts<A = Ipv4Addr> {
    claims: BTreeMap<Front<A>, BTreeMap<Key, Backend<A>>>,
    /// The fronts that a Service claims.
    of: BTreeMap<Key, Vec<Front<A>>>,
    checks: BTreeMap<Key, BTreeMap<u16, Check>>,
    balancers: BTreeMap<Key, BTreeSet<A>>,
}

impl<A> Default for Fronts<A> {
    fn default() -> Self {
        let (claims, of) = (BTreeMap::new(), BTreeMap::new());
        Self { claims, of, checks: BTreeMap::new(), balancers: BTreeMap::new() }
    }
}

impl<A: Address> Fronts<A> {
    fn has(&self, front: &Front<A>) -> Option<&Backend<A>> {
        self.claims.get(front)?.values().min_by_key(|backend| !backend.is_cluster_ip())
    }

    /// Replaces what these Services ask for. Returns the fronts that are different now, as they were and as they are.
    pub fn update(
        &mut self,
        services: impl IntoIterator<Item = (Key, Model<A>)>,
    ) -> (Model<A>, Model<A>) {
        let mut before: BTreeMap<Front<A>, Option<Backend<A>>> = BTreeMap::new();
        for (key, asked) in services {
            let claimed: Vec<Front<A>> = asked.fronts.keys().copied().collect();
            let left = self.of.insert(key.clone(), claimed.clone()).unwrap_or_default();
            let touched: BTreeSet<Front<A>> = left.into_iter().chain(claimed).collect();
            for front in touched {
                before.entry(front).or_insert_with(|| self.has(&front).cloned());
                if let Entry::Occupied(mut claims) = self.claims.entry(front) {
                    claims.get_mut().remove(&key);
                    if claims.get().is_empty() {
                        claims.remove();
                    }
                }
            }
            for (front, backend) in asked.fronts {
                self.claims.entry(front).or_default().insert(key.clone(), backend);
            }
            if self.of.get(&key).is_some_and(Vec::is_empty) {
                self.of.remove(&key);
            }
            self.checks.remove(&key);
            self.balancers.remove(&key);
            if !asked.balancers.is_empty() {
                self.balancers.insert(key.clone(), asked.balancers);
            }
            if !asked.checks.is_empty() {
                self.checks.insert(key, asked.checks);
            }
        }
        let (mut old, mut new) = (Model::default(), Model::default());
        for (front, was) in before {
            let is = self.has(&front);
            if was.as_ref() != is {
                new.fronts.extend(is.map(|backend| (front, backend.clone())));
                old.fronts.extend(was.map(|backend| (front, backend)));
            }
        }
        (old, new)
    }

    /// All of them, with what outer balancers are told.
    #[must_use]
    pub fn all(&self) -> Model<A> {
        let fronts =
            self.claims.keys().filter_map(|front| Some((*front, self.has(front)?.clone())));
        let (checks, balancers) = (self.checks(), self.balancers());
        Model { fronts: fronts.collect(), checks, balancers, is_truncated: false }
    }

    /// The balancers' addresses that this node can answer for.
    #[must_use]
    pub fn balancers(&self) -> BTreeSet<A> {
        self.balancers.values().flatten().copied().collect()
    }

    /// What outer balancers are told.
    #[must_use]
    pub fn checks(&self) -> BTreeMap<u16, Check> {
        self.checks.values().flatten().map(|(port, check)| (*port, check.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Protocol, Target};

    fn asked(ports: &[u16], pod: u8) -> Model {
        let target = Target { address: Ipv4Addr::new(10, 0, 0, pod), port: 1 };
        let backend = Backend { targets: vec![target], ..Backend::default() };
        let front = |port: &u16| (Front::NodePort(Protocol::Tcp, *port), backend.clone());
        Model { fronts: ports.iter().map(front).collect(), ..Model::default() }
    }

    fn key(name: &str) -> Key {
        Key::new("ns", name)
    }

    #[test]
    fn only_what_differs_is_returned() {
        let mut fronts = Fronts::default();
        let (old, new) = fronts.update([(key("a"), asked(&[1, 2], 5)), (key("b"), asked(&[3], 6))]);
        assert_eq!((old, &new), (Model::default(), &fronts.all()));
        let (old, new) = fronts.update([(key("a"), asked(&[1, 4], 5))]);
        assert_eq!((old, new), (asked(&[2], 5), asked(&[4], 5)));
        let (old, new) = fronts.update([(key("b"), asked(&[3], 6))]);
        assert_eq!((old, new), (Model::default(), Model::default()));
        fronts.update([(key("a"), Model::default()), (key("b"), Model::default())]);
        assert_eq!(fronts.all(), Model::default());
        assert!(fronts.of.is_empty() && fronts.claims.is_empty());
    }

    #[test]
    fn a_front_goes_to_the_next_when_its_service_leaves() {
        let mut fronts = Fronts::default();
        fronts.update([(key("b"), asked(&[1], 6))]);
        let (old, new) = fronts.update([(key("a"), asked(&[1], 5))]);
        assert_eq!((old, new), (asked(&[1], 6), asked(&[1], 5)));
        let (old, new) = fronts.update([(key("a"), Model::default())]);
        assert_eq!((old, new), (asked(&[1], 5), asked(&[1], 6)));
    }
}
