//! Handles the replies, errors and timeouts of a connection's requests, and updates the state of the connection and the
//! node. It is used by both kinds of *driver*, the task that reads a connection's replies.
//!
//! The outcome of a lock command is recorded on its *claim*, the local state of one attempt to acquire a lock. The
//! outcome of a query is returned to its caller. A claim is *withdrawn* once its release has begun.
//!
//! A *retired* connection takes no new requests, except *undos*: copies of a release, queued behind a command that the
//! server may still execute. On a *broken* connection, no more replies can arrive.

use std::mem;

use redis::Value;

use super::{
    context::{Deferred, DownReason},
    established::Connection,
    pipeline::{FailureScope, InFlightRequest, Pipeline, ReplyMismatch},
    request::{ClaimCommand, OutgoingRequest, Replies, Reply},
};
use crate::{
    claim::command::{Command, Outcome, Response},
    protocol::{
        TurnKey,
        decode::{decode, is_publish_denied},
        error::{Failure, TurnKeyError},
    },
    rt::{clock::LeaseInstant, lock},
    targets,
};

/// Errors from a server that is no longer the master, or may not be. A new connection may reach the new master.
const DEMOTED_CODES: [&str; 3] = ["READONLY", "NOREPLICAS", "MASTERDOWN"];
/// Errors from a server that currently cannot serve any lock.
const UNHEALTHY_CODES: [&str; 8] =
    ["READONLY", "NOREPLICAS", "MASTERDOWN", "LOADING", "BUSY", "CLUSTERDOWN", "MISCONF", "OOM"];

impl Connection {
    /// Updates the connection's health and capabilities from the replies to `request`. Returns the error if it
    /// has opened the circuit breaker.
    pub(super) fn update_state(
        &self,
        pipeline: &mut Pipeline,
        request: &OutgoingRequest,
        replies: &[Reply],
        now: LeaseInstant,
    ) -> Option<Failure> {
        pipeline.on_received(now);
        let is_single_server = self.connection_id.is_single_server;
        // Retire a single server's connection if the server was demoted. A cluster connection is kept, because redis-rs
        // finds the new master itself.
        let demotion_error = replies.iter().find_map(|reply| match reply {
            Err(failure) if is_single_server && has_code(failure, &DEMOTED_CODES) => Some(failure),
            _ => None,
        });
        match demotion_error {
            Some(cause) => pipeline.retire(FailureScope::Node, cause),
            // A new connection logs in again. If it gets `NOAUTH` too, it counts as failed, so the back-off applies.
            None if replies.iter().any(|reply| self.is_noauth(reply)) => {
                let cause = replies.iter().find_map(|reply| reply.as_ref().err());
                let cause = cause.filter(|_| pipeline.failure_count > 0);
                pipeline.retire(FailureScope::Connection, cause.unwrap_or(&Failure::LoggedOut));
            }
            None => pipeline.failure_count = 0,
        }
        if let Some(release) = request.as_release()
            && matches!(replies[..], [Ok(_)])
        {
            // A successful release proves that the script is cached, except in a cluster, where each server has its own
            // cache.
            *pipeline.release_script_loaded_mut(&release.claim.identity.key) |= is_single_server;
            pipeline.can_publish &= !replies.iter().flatten().any(is_publish_denied);
        }
        let OutgoingRequest::Command(claim_cmd) = request else { return None };
        let Err(failure) = replies.first()? else {
            pipeline.breaker.on_success();
            return None;
        };
        // Only errors that force a release count. The retries of those releases would count the same fault again.
        let forces_release = claim_cmd.command().may_set_key()
            && !failure.was_not_applied()
            && claim_cmd.fallback(Err(failure)).is_none();
        let has_opened =
            is_single_server && forces_release && pipeline.breaker.on_error(failure, now);
        has_opened.then(|| failure.clone())
    }

    /// Whether `reply` is a single server's `NOAUTH`.
    fn is_noauth(&self, reply: &Reply) -> bool {
        self.connection_id.is_single_server
            && reply.as_ref().is_err_and(|failure| has_code(failure, &["NOAUTH"]))
    }

    /// Passes the replies to the query's caller, or records them on the command's claim.
    pub(super) fn deliver(
        &self,
        request: OutgoingRequest,
        replies: &mut [Reply],
        deferred: &mut Deferred,
    ) {
        for reply in replies.iter_mut() {
            // On a connection that has worked before, `NOAUTH` does not show that the credentials are wrong.
            if self.is_noauth(reply) && self.failure_count() == 0 {
                *reply = Err(Failure::LoggedOut);
            }
        }
        self.update_reachability(&request, replies, deferred);
        match request {
            OutgoingRequest::Query(mut query) => {
                self.context.record_metrics(query.sent_at, None);
                let replies = replies.iter_mut().map(|reply| mem::replace(reply, Ok(Value::Nil)));
                deferred.complete_query(&mut query, Ok(replies.collect()));
            }
            OutgoingRequest::Command(claim_cmd) => {
                let reply = replies.first().unwrap_or(&Err(Failure::UnexpectedReply));
                self.record_reply(claim_cmd, reply, deferred);
            }
        }
    }

    /// Records a command's outcome on its claim, unless the reply requires resending it in another form.
    fn record_reply(&self, mut claim_cmd: ClaimCommand, reply: &Reply, deferred: &mut Deferred) {
        let mut outcome = None;
        if let Some(form) = claim_cmd.fallback(reply.as_ref()) {
            match self.resend(claim_cmd, form) {
                Ok(()) => return,
                Err(unsent_cmd) => claim_cmd = unsent_cmd,
            }
            if self.may_have_run_before(form.1) {
                return self.fail_unsent_repeat(claim_cmd, deferred);
            }
            // `resend` refuses only a withdrawn claim. The first try was rejected, so the command had no effect.
            outcome = Some(Outcome::NotApplied(self.context.error(Failure::Withdrawn)));
        }
        self.context.record_metrics(claim_cmd.round_command.sent_at, reply.as_ref().err());
        if reply.as_ref().is_ok_and(is_publish_denied) {
            tracing::debug!(
                target: targets::NODE,
                node = %self.context.name,
                "no ACL permission to publish release notices"
            );
        }
        if let (TurnKey::Rejected(cause), Ok(_)) = (claim_cmd.turn_key, reply) {
            self.on_turn_key_rejected(cause);
        }
        if claim_cmd.is_undo {
            if reply.is_err() {
                let wakeups = claim_cmd.claim.require_release_retry(self.context.index);
                deferred.claims.push((claim_cmd.claim, wakeups));
            }
            return;
        }
        let outcome = outcome.unwrap_or_else(|| self.decode_outcome(claim_cmd.command(), reply));
        // The cluster client resends a command by itself, so this grant may have run after the claim's release.
        let may_follow_release = !self.connection_id.is_single_server
            && claim_cmd.command().may_grant()
            && matches!(
                outcome,
                Outcome::Replied(Response::Granted { .. } | Response::AlreadyOwned { .. })
            )
            && claim_cmd.claim.is_withdrawn();
        if may_follow_release {
            let wakeups = claim_cmd.claim.require_release_retry(self.context.index);
            deferred.claims.push((claim_cmd.claim.clone(), wakeups));
        }
        let wakeups = claim_cmd.claim.record_outcome(
            self.context.index,
            claim_cmd.round_command,
            self.connection_id,
            outcome,
        );
        deferred.claims.push((claim_cmd.claim, wakeups));
    }

    /// Records that a command succeeded without the turn key, after it had failed with that key.
    fn on_turn_key_rejected(&self, cause: TurnKeyError) {
        let is_new = || !mem::replace(&mut lock(&self.pipeline).is_turn_key_unusable, true);
        match cause {
            TurnKeyError::Denied if is_new() => tracing::warn!(
                target: targets::NODE,
                node = %self.context.name,
                "no ACL permission for the turn key; waiters on this node have no order"
            ),
            TurnKeyError::OtherSlot if is_new() => tracing::warn!(
                target: targets::NODE,
                node = %self.context.name,
                "the turn key is in another hash slot than its lock; waiters on this node have no order"
            ),
            // A migration ends by itself, so the next attempt declares the key again.
            TurnKeyError::Denied | TurnKeyError::OtherSlot | TurnKeyError::Migrating => {}
        }
    }

    /// Whether a command in this form repeats one that the server may have executed. The cluster client retries by
    /// itself, and the driver cancels those retries without waiting for the last reply.
    const fn may_have_run_before(&self, turn_key: TurnKey) -> bool {
        !self.connection_id.is_single_server && matches!(turn_key, TurnKey::Rejected(_))
    }

    /// Ends an acquire that [may have run](Self::may_have_run_before), and that is not repeated because its claim was
    /// withdrawn. A repeat would have reported a grant. That grant may follow the release, so another release is needed.
    fn fail_unsent_repeat(&self, claim_cmd: ClaimCommand, deferred: &mut Deferred) {
        let ClaimCommand { claim, round_command, .. } = claim_cmd;
        let node = self.context.index;
        let outcome = Outcome::Indeterminate(self.context.error(Failure::Withdrawn));
        let wakeups = claim.record_outcome(node, round_command, self.connection_id, outcome);
        deferred.claims.push((claim, wakeups));
    }

    /// Decodes `reply`. For an error, determines whether the server may have executed the command nevertheless.
    fn decode_outcome(&self, command: Command, reply: &Reply) -> Outcome {
        match reply.as_ref().map_err(Failure::clone).and_then(|value| Ok(decode(command, value)?)) {
            Ok(response) => Outcome::Replied(response),
            // An error proves that the command had no effect only on a single server. The cluster client retries by
            // itself, and an earlier try may have been applied.
            Err(failure) if self.connection_id.is_single_server && failure.was_not_applied() => {
                Outcome::NotApplied(self.context.error(failure))
            }
            Err(failure) => Outcome::Indeterminate(self.context.error(failure)),
        }
    }

    /// Marks the node as up or down, depending on the replies. One server's error does not show that a whole cluster is
    /// unhealthy, so for a cluster any reply counts as success.
    fn update_reachability(
        &self,
        request: &OutgoingRequest,
        replies: &[Reply],
        deferred: &mut Deferred,
    ) {
        let reachability = &self.context.reachability;
        if !self.connection_id.is_single_server {
            return reachability.mark_up(|| true);
        }
        let mut failures = replies.iter().filter_map(|reply| reply.as_ref().err());
        if let Some(failure) = failures.find(|failure| has_code(failure, &UNHEALTHY_CODES)) {
            deferred.node_down = Some((DownReason::Unhealthy, failure.clone()));
            return;
        }
        let may_set_key = matches!(request, OutgoingRequest::Command(claim_cmd) if claim_cmd.command().may_set_key());
        let write_had_no_error = may_set_key && replies.iter().all(Result::is_ok);
        deferred.node_down.take_if(|_| write_had_no_error);
        reachability.mark_up(|| write_had_no_error);
    }

    /// Retires the connection and fails all requests in flight. The server may have executed any of them.
    ///
    /// Their outcome is therefore indeterminate, which makes their claims send a release to this node too (safety
    /// rule 3 in docs/proofs.md).
    pub(super) fn fail_all(&self, cause: &Failure, deferred: &mut Deferred) {
        let mut pipeline = lock(&self.pipeline);
        pipeline.retire(FailureScope::Connection, cause);
        let in_flight = pipeline.take_all();
        let cause =
            pipeline.disconnect.as_ref().map_or(cause, |disconnect| &disconnect.cause).clone();
        let backlog = mem::take(&mut pipeline.backlog).requests;
        deferred.rejected.extend(backlog.into_iter().map(|request| (request, cause.clone())));
        drop(pipeline);
        tracing::debug!(
            target: targets::NODE,
            node = %self.context.name,
            %cause,
            "connection abandoned"
        );
        for InFlightRequest { request, .. } in in_flight.into_iter().flatten() {
            self.fail(request, cause.clone(), deferred);
        }
    }

    /// Records that `outgoing_request` failed without a reply.
    fn fail(&self, outgoing_request: OutgoingRequest, failure: Failure, deferred: &mut Deferred) {
        self.context.record_metrics(outgoing_request.sent_at(), Some(&failure));
        match outgoing_request {
            OutgoingRequest::Command(claim_cmd)
                if matches!(failure, Failure::Withdrawn)
                    && self.may_have_run_before(claim_cmd.turn_key) =>
            {
                self.fail_unsent_repeat(claim_cmd, deferred);
            }
            OutgoingRequest::Command(claim_cmd) => {
                let ClaimCommand { claim, round_command, is_undo, .. } = claim_cmd;
                let is_unsent = matches!(failure, Failure::Withdrawn);
                let error = self.context.error(failure);
                let outcome = if is_unsent {
                    Outcome::NotApplied(error)
                } else {
                    Outcome::Indeterminate(error)
                };
                let wakeups = match is_undo {
                    true => claim.require_release_retry(self.context.index),
                    false => claim.record_outcome(
                        self.context.index,
                        round_command,
                        self.connection_id,
                        outcome,
                    ),
                };
                deferred.claims.push((claim, wakeups));
            }
            OutgoingRequest::Query(mut query) => deferred.complete_query(&mut query, Err(failure)),
        }
    }

    /// Retires the connection, and removes a request that redis-rs did not send because the connection had already
    /// closed. Returns the request if it should be sent on the next connection.
    pub(super) fn reclaim_unsent(&self, seq: u64, failure: &Failure) -> Option<OutgoingRequest> {
        let mut pipeline = lock(&self.pipeline);
        pipeline.retire(FailureScope::Connection, failure);
        let request = pipeline.take(seq)?;
        drop(pipeline);
        if let OutgoingRequest::Command(claim_cmd) = &request {
            claim_cmd.claim.cancel_send(self.context.index, claim_cmd.command());
        }
        // An undo is only useful on its own connection, so it is not sent on another.
        let is_undo = matches!(&request, OutgoingRequest::Command(claim_cmd) if claim_cmd.is_undo);
        Some(request).filter(|_| !is_undo)
    }

    /// Handles the result of the redis-rs call for the request with the sequence number `seq`.
    pub(super) fn on_replies(
        &self,
        seq: u64,
        replies: Replies,
        now: LeaseInstant,
        deferred: &mut Deferred,
    ) -> Result<(), ReplyMismatch> {
        let mut pipeline = lock(&self.pipeline);
        if let (Some(request), Ok(replies)) = (pipeline.get(seq), &replies)
            && !request.matches(replies)
        {
            return Err(ReplyMismatch);
        }
        let Some(request) = pipeline.take(seq) else { return Ok(()) };
        match replies {
            Ok(mut replies) => {
                deferred.report_unhealthy(self.update_state(
                    &mut pipeline,
                    &request,
                    &replies,
                    now,
                ));
                drop(pipeline);
                self.deliver(request, &mut replies, deferred);
            }
            Err(failure) => {
                if failure.breaks_connection() {
                    // If no server of a cluster is reachable, the whole cluster is at fault and not just one shard.
                    let is_shard =
                        !self.connection_id.is_single_server && !failure.is_cluster_unreachable();
                    let scope =
                        if is_shard { FailureScope::Shard } else { FailureScope::Connection };
                    pipeline.retire(scope, &failure);
                    pipeline.is_broken |= self.connection_id.is_single_server;
                }
                drop(pipeline);
                self.fail(request, failure, deferred);
            }
        }
        Ok(())
    }

    /// Retires the connection after a [`ReplyMismatch`]. Dropping the driver then fails all requests in flight as
    /// indeterminate.
    pub(super) fn on_mismatch(&self) {
        lock(&self.pipeline).retire(FailureScope::Connection, &Failure::MismatchedReply);
        tracing::warn!(
            target: targets::NODE,
            node = %self.context.name,
            "reply does not match its request; closing the connection"
        );
    }
}

fn has_code(failure: &Failure, codes: &[&str]) -> bool {
    failure.code().is_some_and(|code| codes.contains(&code))
}
