//! The KV service, and ours for many of its transactions at once.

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
use super::errors::{status, wrong_reply};
use crate::mvcc::{Error, Op, Reply, validate};
use crate::raft::replica::Refusal;

/// Transactions of one batch.
const BATCH_TXNS_MAX: usize = 128;

#[tonic::async_trait]
impl Kv for Services {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let by = self.by(&request).await?;
        let bytes_max = request.metadata().get(crate::RANGE_BYTES_HEADER);
        let bytes_max = bytes_max.and_then(|value| value.to_str().ok()?.parse().ok());
        let request = request.into_inner();
        validate::range(&request).map_err(status)?;
        if !request.serializable {
            self.votes()?;
            self.engine.turn().await?;
        }
        let mut response =
            self.engine.range_page(&by, &request, bytes_max.unwrap_or(usize::MAX))?;
        self.engine.sign(&mut response.header);
        Ok(Response::new(response))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.votes()?;
        let by = self.by(&request).await?;
        let request = request.into_inner();
        validate::put(&request).map_err(status)?;
        match self.engine.propose_growth(&by, &Op::Put(request)).await? {
            Reply::Put(mut response) => {
                self.engine.sign(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(wrong_reply()),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.votes()?;
        let by = self.by(&request).await?;
        let request = request.into_inner();
        validate::delete(&request).map_err(status)?;
        match self.engine.propose(&by, &Op::Delete(request)).await? {
            Reply::Delete(mut response) => {
                self.engine.sign(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(wrong_reply()),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.votes()?;
        let by = self.by(&request).await?;
        let request = request.into_inner();
        validate::txn(&request).map_err(status)?;
        let mut response = if validate::read_only(&request) {
            self.engine.turn().await?;
            self.engine.read(&by, &request)?
        } else {
            if grows(&request) {
                self.engine.room().await?;
            }
            transacted(self.engine.propose(&by, &Op::Txn(request)).await)?
        };
        self.engine.sign(&mut response.header);
        Ok(Response::new(response))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        self.votes()?;
        let by = self.by(&request).await?;
        match self.engine.propose(&by, &Op::Compact(request.into_inner())).await? {
            Reply::Compact(mut response) => {
                self.engine.sign(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(wrong_reply()),
        }
    }
}

#[tonic::async_trait]
impl Batches for Services {
    async fn txns(&self, request: Request<TxnsRequest>) -> Result<Response<TxnsResponse>, Status> {
        self.votes()?;
        let by = self.by(&request).await?;
        let txns = request.into_inner().txns;
        if txns.len() > BATCH_TXNS_MAX {
            return Err(status(Error::TooManyOps));
        }
        let room = if txns.iter().any(grows) { self.engine.room().await } else { Ok(()) };
        let checked = |txn| {
            validate::txn(&txn)?;
            if grows(&txn) {
                room?;
            }
            Ok(Op::Txn(txn))
        };
        let ops: Vec<Result<Op, Refusal>> = txns.into_iter().map(checked).collect();
        let ops = ops.iter().map(|op| op.as_ref().map_err(|refusal| *refusal)).collect();
        let replies = self.engine.propose_all(&by, ops).await;
        let outcomes = replies.into_iter().map(|reply| match transacted(reply) {
            Ok(mut response) => {
                self.engine.sign(&mut response.header);
                TxnOutcome { response: Some(response), ..TxnOutcome::default() }
            }
            Err(status) => {
                let (code, message) = (status.code().into(), status.message().to_owned());
                TxnOutcome { response: None, code, message }
            }
        });
        Ok(Response::new(TxnsResponse { outcomes: outcomes.collect() }))
    }
}

fn transacted(reply: Result<Reply, Refusal>) -> Result<TxnResponse, Status> {
    match reply? {
        Reply::Txn(response) => Ok(response),
        _ => Err(wrong_reply()),
    }
}

/// Whether a transaction may add data.
fn grows(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Nested::RequestPut(_)) => true,
        Some(Nested::RequestTxn(nested)) => grows(nested),
        _ => false,
    })
}
