//! Lends the unused seats of priority levels to those that need more.
//!
//! Upstream: `computeConcurrencyAllocation` in `k8s.io/apiserver/pkg/util/flowcontrol`.

/// The bounds of a priority level's seats.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SeatBounds {
    /// The level's share of the server's seats.
    pub(super) nominal: u32,
    /// What remains after lending `lendablePercent`.
    pub(super) lower: u32,
    /// The seats after borrowing `borrowingLimitPercent`.
    pub(super) upper: u32,
}

/// A level's bounds, and the seats that it could have used in the last period.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    pub(super) bounds: SeatBounds,
    pub(super) demand: u32,
}

/// Returns the seats of each level. Their sum is that of the nominal seats, and a level never lends
/// seats that it needs.
pub(super) fn allocate(claims: &[Claim]) -> Vec<u32> {
    let reserved = |claim: &Claim| claim.demand.min(claim.bounds.nominal).max(claim.bounds.lower);
    let mut seats: Vec<u32> = claims.iter().map(reserved).collect();
    let mut spare: u32 = claims.iter().map(|claim| claim.bounds.nominal - reserved(claim)).sum();

    // Serve the borrowers first, and return the rest to the lenders.
    distribute(claims, &mut seats, &mut spare, |claim| claim.demand.min(claim.bounds.upper));
    distribute(claims, &mut seats, &mut spare, |claim| claim.bounds.nominal);
    seats
}

/// Hands out `spare` seats in equal parts to the levels that are below their `target`.
fn distribute(claims: &[Claim], seats: &mut [u32], spare: &mut u32, target: fn(&Claim) -> u32) {
    loop {
        let short = claims.iter().zip(&*seats).filter(|(claim, seats)| **seats < target(claim));
        let levels = u32::try_from(short.count()).unwrap_or(u32::MAX);
        if levels == 0 || *spare == 0 {
            return;
        }

        let part = (*spare / levels).max(1);
        for (claim, seats) in claims.iter().zip(&mut *seats) {
            let granted = target(claim).saturating_sub(*seats).min(part).min(*spare);
            *seats += granted;
            *spare -= granted;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seats_move_from_idle_levels_to_busy_ones_within_their_bounds() {
        let bounds = [
            SeatBounds { nominal: 100, lower: 10, upper: u32::MAX },
            SeatBounds { nominal: 50, lower: 50, upper: 60 },
            SeatBounds { nominal: 50, lower: 25, upper: u32::MAX },
        ];

        for (demand, expected) in [
            ([0, 0, 0], [100, 50, 50]),
            ([0, 0, 500], [10, 50, 140]),
            ([0, 500, 500], [10, 60, 130]),
            ([0, 0, 70], [80, 50, 70]),
            ([60, 0, 500], [60, 50, 90]),
            ([500, 500, 500], [100, 50, 50]),
        ] {
            let claims: Vec<Claim> = bounds
                .iter()
                .zip(demand)
                .map(|(&bounds, demand)| Claim { bounds, demand })
                .collect();
            assert_eq!(allocate(&claims), expected, "{demand:?}");
        }
    }
}
