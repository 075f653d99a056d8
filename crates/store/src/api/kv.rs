//! The etcd KV service, and Ironclad's `Batches` service, which submits many transactions in one
//! call.

use tonic::{Request, Response, Status};
use wire::etcdserverpb::kv_server::Kv;
use wire::etcdserverpb::request_op::Request as Nested;
use wire::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use wire::store::batches_server::Batches;
use wire::store::{TxnOutcome, TxnsRequest, TxnsResponse};

use super::Services;
use super::errors::{mvcc_status, unexpected_reply};
use crate::error::RequestError;
use crate::mvcc::{Error, Op, PageOptions, Reply, validate};
use crate::server::Server;

/// Maximum number of transactions in a batch.
const BATCH_TXNS_MAX: usize = 128;

#[tonic::async_trait]
impl Kv for Services {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        let bytes_max = request.metadata().get(crate::RANGE_BYTES_HEADER);
        let options = PageOptions {
            bytes_max: bytes_max.and_then(|value| value.to_str().ok()?.parse().ok()),
            skips_count: request.metadata().contains_key(crate::SKIP_COUNT_HEADER),
        };

        let request = request.into_inner();
        validate::validate_range(&request).map_err(mvcc_status)?;

        if !request.serializable {
            self.ensure_voter()?;
            self.server.linearizable_read().await?;
        }

        let mut response = self.server.range_page(&proposer, &request, options)?;
        self.server.fill_header(&mut response.header);
        Ok(Response::new(response))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.ensure_voter()?;
        let proposer = self.authenticate_request(&request).await?;
        let request = request.into_inner();
        validate::validate_put(&request).map_err(mvcc_status)?;

        match self.server.propose_with_quota(&proposer, &Op::Put(request)).await? {
            Reply::Put(mut response) => {
                self.server.fill_header(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(unexpected_reply()),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.ensure_voter()?;
        let proposer = self.authenticate_request(&request).await?;
        let request = request.into_inner();
        validate::validate_delete(&request).map_err(mvcc_status)?;

        match self.server.propose(&proposer, &Op::Delete(request)).await? {
            Reply::Delete(mut response) => {
                self.server.fill_header(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(unexpected_reply()),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.ensure_voter()?;
        let proposer = self.authenticate_request(&request).await?;
        let request = request.into_inner();
        validate::validate_txn(&request).map_err(mvcc_status)?;

        let mut response = if validate::is_read_only(&request) {
            self.server.linearizable_read().await?;
            self.server.read_txn(&proposer, &request)?
        } else {
            if may_grow_store(&request) {
                self.server.check_quota().await?;
                check_room(&self.server, &request)?;
            }
            into_txn_response(self.server.propose(&proposer, &Op::Txn(request)).await)?
        };
        self.server.fill_header(&mut response.header);

        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        self.ensure_voter()?;
        let proposer = self.authenticate_request(&request).await?;
        match self.server.propose(&proposer, &Op::Compact(request.into_inner())).await? {
            Reply::Compact(mut response) => {
                self.server.fill_header(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(unexpected_reply()),
        }
    }
}

#[tonic::async_trait]
impl Batches for Services {
    async fn txns(&self, request: Request<TxnsRequest>) -> Result<Response<TxnsResponse>, Status> {
        self.ensure_voter()?;
        let proposer = self.authenticate_request(&request).await?;
        let txns = request.into_inner().txns;

        if txns.len() > BATCH_TXNS_MAX {
            return Err(mvcc_status(Error::TooManyOps));
        }

        let quota =
            if txns.iter().any(may_grow_store) { self.server.check_quota().await } else { Ok(()) };
        let validate = |txn| {
            validate::validate_txn(&txn)?;
            if may_grow_store(&txn) {
                quota?;
                check_room(&self.server, &txn)?;
            }
            Ok(Op::Txn(txn))
        };

        let ops: Vec<Result<Op, RequestError>> = txns.into_iter().map(validate).collect();
        let ops = ops.iter().map(|op| op.as_ref().map_err(|error| *error)).collect();
        let replies = self.server.propose_all(&proposer, ops).await;

        let outcomes = replies.into_iter().map(|reply| match into_txn_response(reply) {
            Ok(mut response) => {
                self.server.fill_header(&mut response.header);
                TxnOutcome { response: Some(response), ..TxnOutcome::default() }
            }
            Err(status) => {
                let code = status.code().into();
                let message = status.message().to_owned();
                TxnOutcome { response: None, code, message }
            }
        });
        Ok(Response::new(TxnsResponse { outcomes: outcomes.collect() }))
    }
}

fn into_txn_response(reply: Result<Reply, RequestError>) -> Result<TxnResponse, Status> {
    match reply? {
        Reply::Txn(response) => Ok(response),
        _ => Err(unexpected_reply()),
    }
}

fn check_room(server: &Server, request: &TxnRequest) -> Result<(), RequestError> {
    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Nested::RequestPut(put)) => server.check_room_for(put),
        Some(Nested::RequestTxn(nested)) => check_room(server, nested),
        _ => Ok(()),
    })
}

/// Whether a transaction may add data.
fn may_grow_store(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Nested::RequestPut(_)) => true,
        Some(Nested::RequestTxn(nested)) => may_grow_store(nested),
        _ => false,
    })
}
