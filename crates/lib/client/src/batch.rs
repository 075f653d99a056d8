//! Splits a batch request into calls that stay below the API server's gRPC message limit.

use wire::apiserver::{BatchReply, ItemReply};

use crate::error::{Error, Result, from_status_json};

/// Size limit of one call. The API server accepts messages of up to 4 MiB.
const CALL_BYTES_MAX: usize = 3 << 20;

/// Upper estimate of an item's key, UID and options. It also keeps the number of items in a call
/// below the API server's limit of 10,000.
const ITEM_OVERHEAD_BYTES: usize = 1 << 10;

/// Sends `items` in as many sequential calls as needed and returns one result per item, in order.
///
/// If one of several calls fails, each of its items gets that error.
///
/// # Errors
/// If all items fit into one call and that call fails.
pub(crate) async fn send_in_chunks<T, F>(
    items: Vec<T>,
    payload_bytes: fn(&T) -> usize,
    send: impl Fn(Vec<T>) -> F,
) -> Result<Vec<Result<ItemReply>>>
where
    F: Future<Output = Result<BatchReply>>,
{
    let total = items.len();
    let mut results = Vec::with_capacity(total);

    for chunk in split(items, payload_bytes) {
        let count = chunk.len();
        match send(chunk).await {
            Ok(reply) => results.extend(reply.items.into_iter().map(batch_item_result)),
            Err(error) if count == total => return Err(error),
            // Do not wait for one timeout per chunk when the server is unreachable.
            Err(error @ Error::Transport(_)) => {
                results.resize(total, Err(error));
                break;
            }
            Err(error) => results.resize(results.len() + count, Err(error)),
        }
    }

    Ok(results)
}

/// Groups items in order. An item larger than [`CALL_BYTES_MAX`] gets a chunk of its own.
fn split<T>(items: Vec<T>, payload_bytes: fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut chunks = Vec::new();
    let mut chunk = Vec::new();
    let mut chunk_bytes = 0;

    for item in items {
        let bytes = payload_bytes(&item) + ITEM_OVERHEAD_BYTES;
        if !chunk.is_empty() && chunk_bytes + bytes > CALL_BYTES_MAX {
            chunks.push(std::mem::take(&mut chunk));
            chunk_bytes = 0;
        }

        chunk_bytes += bytes;
        chunk.push(item);
    }

    chunks.push(chunk);
    chunks
}

/// Converts an item that carries a failure Status to an error.
fn batch_item_result(reply: ItemReply) -> Result<ItemReply> {
    if reply.status.is_empty() {
        return Ok(reply);
    }
    let unreadable = || Error::Codec("malformed Status in batch response".to_owned());
    Err(from_status_json(&reply.status).unwrap_or_else(unreadable))
}
