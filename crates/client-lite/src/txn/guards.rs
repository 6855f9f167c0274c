//! Guards for commands that have no field for them.

use atoll_api::queue_op::QueueOp;
use atoll_api::refusal::is_lock_elsewhere;
use atoll_api::{
    Command, DeleteOp, Guard, GuardedOp, KeyEnd, NewMessage, Op, PartKey, StreamOp, StreamReply,
    StreamStep, TxnOp, TxnResult, TxnStep,
};
use atoll_base::{Code, Failure, Happened, KeyspaceId, Timestamp};
use atoll_client_connection::link::BoxFuture;
use bytes::Bytes;

use crate::kv::keyspace::Keyspace;
use crate::rpc::call::Where;
use crate::stream::publish_step;

impl Keyspace {
    /// Fails unless the handle's locks are held now. For changes that no transaction can make.
    #[doc(hidden)]
    pub fn confirm_guards(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            self.inner().check_guards(self.guards()).map_err(|it| it.0)?;
            for guard in self.guards() {
                self.confirm_guard(guard).await.map_err(|it| it.with_happened(Happened::No))?;
            }
            Ok(())
        })
    }

    /// Sends a transaction whose only step is in the branch that never runs. Its key ties it to the
    /// lock's shard. A delete needs only the permission that the lock needs, and no free space.
    async fn confirm_guard(&self, guard: &Guard) -> Result<(), Failure> {
        let home = PartKey { keyspace: guard.keyspace, key: guard.lock.clone() };
        let delete = DeleteOp { key: guard.lock.clone(), end: KeyEnd::Single, prev_kv: false };
        // The catalog would refuse the step, and its shard never splits.
        let step = (guard.keyspace != KeyspaceId::SYSTEM).then_some(TxnStep::Delete(delete));
        let txn = TxnOp { otherwise: Vec::from_iter(step), ..TxnOp::default() };
        let op = GuardedOp { guards: vec![guard.clone()], op: Box::new(Op::Txn(txn)) };
        let command = Command::anonymous(Op::Guarded(op));
        let deadline = self.deadline();
        loop {
            match self.inner().execute(Where::Part(&home), command.clone(), deadline).await {
                // A split has followed its admission. The next attempt finds the lock's new shard.
                Err(failure) if is_lock_elsewhere(&failure) => {}
                done => return done.map(drop),
            }
        }
    }

    /// Applies a publish, an ack or a rejection as a guarded transaction. `None` means that the caller may send
    /// the command itself.
    pub(crate) fn guard_stream_op<'a>(
        &'a self,
        op: &'a StreamOp,
    ) -> BoxFuture<'a, Result<Option<StreamReply>, Failure>> {
        Box::pin(async move {
            match op {
                StreamOp::Publish { stream, messages } => {
                    self.publish_guarded(stream, messages, None).await.map(Some)
                }
                StreamOp::Queue { stream, op: QueueOp::PublishAt { messages, due } } => {
                    self.publish_guarded(stream, messages, Some(*due)).await.map(Some)
                }
                StreamOp::Queue { stream, op: QueueOp::PublishNamed(job) } => {
                    let step =
                        StreamStep::PublishNamed { stream: stream.clone(), job: job.clone() };
                    self.append_guarded(vec![TxnStep::Stream(step)]).await.map(Some)
                }
                StreamOp::Ack(delivery) => {
                    self.settle_guarded(StreamStep::Ack(delivery.clone())).await
                }
                StreamOp::Reject { delivery, reason } => {
                    self.settle_guarded(StreamStep::reject(delivery.clone(), reason)).await
                }
                // A former holder must still be able to give its messages back.
                StreamOp::Join(_)
                | StreamOp::Report(_)
                | StreamOp::Leave { .. }
                | StreamOp::Nak { .. }
                | StreamOp::Fail { .. }
                | StreamOp::Postpone { .. } => Ok(None),
                _ => self.confirm_guards().await.map(|()| None),
            }
        })
    }

    async fn settle_guarded(&self, step: StreamStep) -> Result<Option<StreamReply>, Failure> {
        let txn = TxnOp { then: vec![TxnStep::Stream(step)], ..TxnOp::default() };
        self.transact(txn).await.map(|_| Some(StreamReply::Done))
    }

    async fn publish_guarded(
        &self,
        stream: &Bytes,
        messages: &[NewMessage],
        due: Option<Timestamp>,
    ) -> Result<StreamReply, Failure> {
        let step = |message| publish_step(stream.clone(), message, due);
        let then = messages.iter().cloned().map(step).map(TxnStep::Stream).collect();
        self.append_guarded(then).await
    }

    async fn append_guarded(&self, then: Vec<TxnStep>) -> Result<StreamReply, Failure> {
        let count = then.len();
        let mut appended = Vec::new();
        for result in self.transact(TxnOp { then, ..TxnOp::default() }).await?.results {
            if let TxnResult::Stream(StreamReply::Published(some)) = result {
                appended.extend(some);
            }
        }
        if appended.len() != count {
            let text = "the messages were published, but the response with their offsets was lost";
            return Err(Failure::new(Code::ReplyForgotten, text).with_happened(Happened::Yes));
        }
        Ok(StreamReply::Published(appended))
    }
}
