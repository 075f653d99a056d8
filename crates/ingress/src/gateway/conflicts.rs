//! Rejects the listeners of one Gateway that cannot be served at one address.
//!
//! The Gateway's own listeners come first, then those that are already served, and then those of
//! the older ListenerSet. Age alone would let a tenant take a listener by editing an older object.

use std::sync::Arc;

use super::listeners::Listener;
use crate::routing::Origin;
use crate::routing::ownership::{Claim, Holders};

/// Rejects the conflicting `listeners` of `gateway`, and claims the others for their namespaces.
pub(super) fn reject(listeners: &mut [Listener<'_>], gateway: &Arc<Origin>, holders: &mut Holders) {
    // An earlier group wins a conflict. Among the remaining listeners of one group, none does.
    let mut earlier = Vec::new();
    for group in groups_by_precedence(listeners, gateway, holders) {
        reject_against(listeners, &group, &earlier);
        reject_against(listeners, &group, &group);
        earlier.extend(group);
    }

    for listener in listeners.iter() {
        if is_in_set(listener, gateway) && listener.accepted.is_ok() {
            holders.request(&claim(listener, gateway), &listener.origin);
        }
    }
}

fn is_in_set(listener: &Listener<'_>, gateway: &Arc<Origin>) -> bool {
    !Arc::ptr_eq(&listener.origin, gateway)
}

fn claim(Listener { spec, .. }: &Listener<'_>, gateway: &Origin) -> Claim {
    Claim::listener(gateway, &spec.protocol, spec.port, &spec.hostname)
}

/// Returns the positions of the listeners, in groups of equal precedence.
fn groups_by_precedence(
    listeners: &[Listener<'_>],
    gateway: &Arc<Origin>,
    holders: &Holders,
) -> Vec<Vec<usize>> {
    let mut served = Vec::new();
    let mut new = Vec::new();
    for (position, listener) in listeners.iter().enumerate() {
        if !is_in_set(listener, gateway)
            || holders.has_held(&claim(listener, gateway), &listener.origin.namespace)
        {
            served.push(position);
        } else {
            new.push(position);
        }
    }

    let is_same_object =
        |a: &usize, b: &usize| Arc::ptr_eq(&listeners[*a].origin, &listeners[*b].origin);
    let groups = served.chunk_by(is_same_object).chain(new.chunk_by(is_same_object));
    groups.map(<[usize]>::to_vec).collect()
}

/// Rejects each listener of `group` that conflicts with one of `rivals` that is accepted so far.
fn reject_against(listeners: &mut [Listener<'_>], group: &[usize], rivals: &[usize]) {
    let mut rivals = rivals.to_vec();
    rivals.retain(|rival| listeners[*rival].accepted.is_ok());

    for &position in group {
        let mut others = rivals.iter().filter(|rival| **rival != position);
        let conflict =
            others.find_map(|rival| listeners[position].conflict_with(&listeners[*rival]));
        if let Some(conflict) = conflict {
            listeners[position].reject(conflict);
        }
    }
}
