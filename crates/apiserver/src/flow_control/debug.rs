//! Renders the pages below `/debug/api_priority_and_fairness`, in upstream's columns.

use std::sync::Arc;

use daemon::Clock;

use super::priority_level::{LevelState, Limiting, PriorityLevel};
use super::queue_set::Queue;

/// A level may have millions of queues. Beyond this index, idle ones are not listed.
const MAX_IDLE_QUEUES: usize = 1024;

const LEVEL_COLUMNS: &str = "PriorityLevelName ActiveQueues IsIdle IsQuiescing WaitingRequests \
    ExecutingRequests DispatchedRequests RejectedRequests TimedoutRequests CancelledRequests";
const QUEUE_COLUMNS: &str = "PriorityLevelName Index PendingRequests ExecutingRequests SeatsInUse \
    NextDispatchR InitialSeatsSum";
const REQUEST_COLUMNS: &str = "PriorityLevelName FlowSchemaName QueueIndex RequestIndexInQueue \
    FlowDistingsher ArriveTime InitialSeats StartTime UserName";

/// The cells of one line, after the level's name.
type Row = Vec<String>;

type RenderRows<'a> = &'a dyn Fn(&LevelState) -> Vec<Row>;

/// Returns the text of a page such as `dump_queues`, or `None` if there is no such page.
pub(super) fn render(page: &str, levels: &[Arc<PriorityLevel>], clock: &Clock) -> Option<String> {
    let (columns, rows): (_, RenderRows<'_>) = match page {
        "dump_priority_levels" => (LEVEL_COLUMNS, &|state| vec![level_row(state)]),
        "dump_queues" => (QUEUE_COLUMNS, &queue_rows),
        "dump_requests" => (REQUEST_COLUMNS, &|state| request_rows(state, clock)),
        _ => return None,
    };

    let mut table: Vec<Row> = vec![columns.split_whitespace().map(str::to_owned).collect()];
    for level in levels {
        let rows = rows(&level.state());
        table.extend(rows.into_iter().map(|row| [vec![level.name.clone()], row].concat()));
    }

    Some(align(&table))
}

fn level_row(state: &LevelState) -> Row {
    let requests = state.queue_set.requests();
    let executing = requests.values().filter(|entry| entry.started.is_some()).count();

    vec![
        state.queue_set.queues().len().to_string(),
        requests.is_empty().to_string(),
        false.to_string(),
        (requests.len() - executing).to_string(),
        executing.to_string(),
        state.totals.dispatched.to_string(),
        state.totals.rejected.to_string(),
        state.totals.timed_out.to_string(),
        state.totals.cancelled.to_string(),
    ]
}

fn queue_rows(state: &LevelState) -> Vec<Row> {
    let Limiting::Queue(queuing) = state.limiting else { return Vec::new() };
    let queues = state.queue_set.queues();
    let listed = queuing.queues.min(MAX_IDLE_QUEUES);
    let idle = Queue::default();

    let row = |index: usize| {
        let queue = queues.get(&index).unwrap_or(&idle);
        let waiting = queue.waiting.iter().filter_map(|id| state.queue_set.requests().get(id));

        vec![
            index.to_string(),
            queue.waiting.len().to_string(),
            queue.executing.to_string(),
            queue.executing_seats.to_string(),
            format!("{:.8}ss", queue.next_dispatch),
            waiting.map(|entry| entry.demand.seats).sum::<u32>().to_string(),
        ]
    };
    (0..listed).chain(queues.range(listed..).map(|(index, _)| *index)).map(row).collect()
}

fn request_rows(state: &LevelState, clock: &Clock) -> Vec<Row> {
    let epoch = clock.now() - clock.monotonic();
    let mut requests: Vec<_> = state.queue_set.requests().iter().collect();
    requests.sort_by_key(|(id, entry)| (entry.queue, **id));

    let index_text =
        |index: Option<usize>| index.map_or("-1".to_owned(), |index| index.to_string());
    let rows = requests.into_iter().map(|(id, entry)| {
        let details = &entry.data.details;
        let queue = entry.queue.and_then(|index| state.queue_set.queues().get(&index));
        let position = queue.and_then(|queue| queue.waiting.iter().position(|other| other == id));

        vec![
            details.flow_schema.to_string(),
            index_text(entry.queue),
            index_text(position),
            details.distinguisher.escape_debug().to_string(),
            (epoch + entry.arrived).to_string(),
            entry.demand.seats.to_string(),
            entry.started.map(|started| (epoch + started).to_string()).unwrap_or_default(),
            details.user.name.escape_debug().to_string(),
        ]
    });
    rows.collect()
}

/// Joins the cells with commas, and pads them so that the columns line up.
fn align(table: &[Row]) -> String {
    let width =
        |column: usize| table.iter().filter_map(|row| row.get(column)).map(String::len).max();
    let widths: Vec<usize> = (0..).map_while(width).collect();

    let line = |row: &Row| {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell},{}", " ".repeat(width + 1 - cell.len())));
        format!("{}\n", cells.collect::<String>().trim_end().trim_end_matches(','))
    };
    table.iter().map(line).collect()
}
