//! Keeps deployers from taking a host name that its owner has just stopped using.
//!
//! A deployer's rejected Ingress stays in the API. Without a reservation, it would get the name as
//! soon as the owner deleted its own Ingress, even if only to recreate it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan as _};

use super::claim::{Claim, Records};
use super::hostname::parent_wildcard;

/// How long an unused name stays reserved.
pub(super) const RESERVATION_DAYS: i32 = 30;

/// The unused names of one namespace. The most recently used stay reserved.
const NAMESPACE_RESERVATIONS_MAX: usize = 1_000;

#[derive(Debug)]
struct Reservation {
    namespace: Arc<str>,
    /// In UTC. It has no time of day, so that all control-plane hosts write the same record.
    last_day: Date,
}

/// The last owner of each host name or wildcard, whether or not it still uses it.
#[derive(Debug, Default)]
pub(crate) struct Reservations(BTreeMap<String, Reservation>);

impl Reservations {
    /// Reads the unused names. They are not kept in memory, so that deleting a record releases them.
    pub(crate) fn read(recorded: &Records, now: Timestamp) -> Self {
        let today = now.to_zoned(TimeZone::UTC).date();
        let mut by_host = BTreeMap::new();

        for (namespace, claims) in recorded {
            for (host, last_day) in claims.iter().filter_map(Claim::as_reservation) {
                if last_day >= today {
                    let reservation = Reservation { namespace: namespace.clone(), last_day };
                    by_host.insert(host.to_owned(), reservation);
                }
            }
        }
        Self(by_host)
    }

    /// Reserves the names that are in use according to `held`.
    pub(crate) fn renew(&mut self, held: &Records, now: Timestamp) {
        let last_day = now.to_zoned(TimeZone::UTC).date().saturating_add(RESERVATION_DAYS.days());
        for (namespace, claims) in held {
            for host in claims.iter().filter_map(Claim::as_host) {
                let reservation = Reservation { namespace: namespace.clone(), last_day };
                self.0.insert(host.to_owned(), reservation);
            }
        }
    }

    /// Cancels the reservation of `host`, if it is that of `namespace`.
    pub(super) fn release(&mut self, host: &str, namespace: &str) {
        if self.get(host) == Some(namespace) {
            self.0.remove(host);
        }
    }

    /// Iterates over the names, with their namespaces.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Arc<str>)> {
        self.0.iter().map(|(host, reservation)| (host, &reservation.namespace))
    }

    /// Returns the last owner of exactly this name or wildcard.
    pub(super) fn get(&self, host: &str) -> Option<&str> {
        self.0.get(host).map(|reservation| &*reservation.namespace)
    }

    pub(super) fn of_name_or_wildcard(&self, host: &str) -> Option<&str> {
        self.get(host).or_else(|| self.get(&parent_wildcard(host)?))
    }

    /// Adds to `held` the names that no namespace holds any longer.
    pub(crate) fn add_unused_to(&self, held: &mut Records) {
        let used: HashSet<&str> = held.values().flatten().filter_map(Claim::as_host).collect();
        let mut unused = BTreeMap::<&Arc<str>, Vec<_>>::new();
        for (host, Reservation { namespace, last_day }) in &self.0 {
            if !used.contains(host.as_str()) {
                unused.entry(namespace).or_default().push((host, *last_day));
            }
        }

        for (namespace, mut hosts) in unused {
            hosts.sort_by_key(|(_, last_day)| Reverse(*last_day));
            hosts.truncate(NAMESPACE_RESERVATIONS_MAX);
            let claims =
                hosts.into_iter().map(|(host, last_day)| Claim::reservation(host, last_day));
            held.entry(namespace.clone()).or_default().extend(claims);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_over_the_limit_loses_only_its_own_oldest_name() {
        let old = |host| Claim::reservation(host, jiff::civil::date(2030, 1, 1));
        let recent = |index| Claim::reservation(&format!("n{index}.test"), Date::MAX);
        let crowded = (0..NAMESPACE_RESERVATIONS_MAX).map(recent).chain([old("a.test")]);
        let recorded = Records::from([
            ("crowded".into(), crowded.collect()),
            ("other".into(), [old("b.test")].into()),
        ]);

        let mut written = Records::new();
        Reservations::read(&recorded, Timestamp::UNIX_EPOCH).add_unused_to(&mut written);

        assert_eq!(written["crowded"].len(), NAMESPACE_RESERVATIONS_MAX);
        assert!(!written["crowded"].contains(&old("a.test")));
        assert!(written["other"].contains(&old("b.test")));
    }
}
