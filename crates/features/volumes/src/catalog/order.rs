//! Puts recovery points into the order in which they were taken, although a clock may have been wrong.
//!
//! The numbers decide. A time that contradicts them is corrected, so all else can compare times.

use std::sync::Arc;

use daemon::clock::is_plausible;
use jiff::SignedDuration;

use super::{Point, Sequence};

const TICK: SignedDuration = SignedDuration::from_secs(1);

/// Returns the place of the point that follows those of one namespace.
pub(crate) fn next_sequence(points: &[Arc<Point>]) -> Sequence {
    let last = points.iter().filter_map(|point| Some(point.sequence?.number)).max();
    let unnumbered = points.iter().filter(|point| point.sequence.is_none());
    Sequence {
        number: last.map_or(1, |number| number.saturating_add(1)),
        follows: unnumbered.map(|point| point.created_at).max(),
    }
}

/// Sorts the points of any namespaces, oldest first, and sets their corrections.
pub(crate) fn sort(points: &mut [Arc<Point>]) {
    points.sort_by(|a, b| a.namespace_name().cmp(b.namespace_name()));
    for own in points.chunk_by_mut(|a, b| a.namespace_name() == b.namespace_name()) {
        sort_by_number(own);
        correct_times(own);
    }
    points.sort_by_key(|point| point.time());
}

/// A point without a number comes before the first one that has seen it.
fn sort_by_number(points: &mut [Arc<Point>]) {
    let sequences = Vec::from_iter(points.iter().filter_map(|point| point.sequence));
    points.sort_by_cached_key(|point| {
        let later = sequences.iter().filter(|other| other.follows >= Some(point.created_at));
        let number = match point.sequence {
            Some(own) => own.number,
            None => later.map(|other| other.number).min().unwrap_or(u64::MAX),
        };
        (number, point.sequence.is_some(), point.created_at)
    });
}

/// In a conflict, the later reading is right, unless its host had not got the time.
fn correct_times(points: &mut [Arc<Point>]) {
    let mut times = Vec::from_iter(points.iter().map(|point| point.created_at));
    for index in 1..times.len() {
        if !is_plausible(times[index]) && times[index] <= times[index - 1] {
            times[index] = times[index - 1].checked_add(TICK).unwrap_or(times[index - 1]);
        }
    }
    for index in (1..times.len()).rev() {
        if times[index - 1] > times[index] {
            times[index - 1] = times[index].checked_sub(TICK).unwrap_or(times[index]);
        }
    }

    for (point, time) in points.iter_mut().zip(times) {
        if point.time() != time {
            let point = Arc::make_mut(point);
            point.correction = time.duration_since(point.created_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_of_this_release_and_of_0_3_0_keep_their_order_whatever_the_clock_showed() {
        for taken in [
            &[(2027, true), (2031, true), (2028, true)][..],
            &[(2027, true), (1970, true), (1970, true), (2028, true)],
            &[(2027, false), (2031, false), (2028, true)],
            &[(2027, true), (2028, false), (2029, true), (2030, false)],
        ] {
            let mut points = Vec::new();
            for (index, &(year, has_number)) in taken.iter().enumerate() {
                points.push(Arc::new(Point {
                    id: index.to_string(),
                    created_at: format!("{year}-01-01T00:00:00Z").parse().unwrap(),
                    sequence: has_number.then(|| next_sequence(&points)),
                    ..Point::default()
                }));
            }

            points.reverse();
            sort(&mut points);
            assert!(points.is_sorted_by(|a, b| a.id < b.id && a.time() < b.time()), "{taken:?}");
            assert!(points.iter().all(|point| is_plausible(point.time())), "{taken:?}");
        }
    }
}
