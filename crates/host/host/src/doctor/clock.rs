//! Checks that the clock is plausible.
//!
//! A wrong clock never blocks a start: a host without a real-time clock boots before it has the
//! time, and the cluster reissues its certificates afterwards.

use auth::pki::ValidityPeriod;
use jiff::Timestamp;

use super::{Finding, Requirements};

const CHECK: &str = "clock";

pub(super) fn check(requirements: &Requirements) -> Vec<Finding> {
    let ca = std::fs::read_to_string(requirements.data_dir.pki().join("ca.crt")).ok();
    let validity = ca.and_then(|pem| auth::pki::validity_period(&pem).ok());
    vec![evaluate(daemon::Clock::system().now(), validity)]
}

/// Compares `now` with the age of this code and with the validity of the cluster's CA.
fn evaluate(now: Timestamp, ca: Option<ValidityPeriod>) -> Finding {
    let time = now.strftime("%Y-%m-%d %H:%M:%S UTC");
    let problem = match ca {
        _ if !daemon::clock::is_plausible(now) => "before this release was built",
        Some(ca) if now.as_second() < ca.not_before => "before the cluster's CA was issued",
        Some(ca) if now.as_second() > ca.not_after => "after the cluster's CA expires",
        _ => return Finding::ok(CHECK, time.to_string()),
    };

    Finding::warning(
        CHECK,
        format!("the clock shows {time}, which is {problem}"),
        "If that time is wrong, enable time synchronization: 'timedatectl set-ntp true'.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Severity;

    #[test]
    fn implausible_clock_is_a_warning() {
        for (now, expected) in [
            (86_400, Severity::Warning),
            (1_790_000_000, Severity::Warning),
            (1_850_000_000, Severity::Ok),
            (1_950_000_000, Severity::Warning),
        ] {
            let ca = ValidityPeriod { not_before: 1_800_000_000, not_after: 1_900_000_000 };
            let finding = evaluate(Timestamp::from_second(now).unwrap(), Some(ca));
            assert_eq!(finding.severity, expected, "{now}");
        }
    }
}
