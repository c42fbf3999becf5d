//! Records the outcome of a command on its claim. Every reply, failure and timeout of a claim's command ends here.
//!
//! - Only a reply that decodes can be a vote. It is recorded with the command's original `Request`, and with the ID of
//!   the connection that delivered it.
//! - A failed command counts as having had no effect only if that is certain. Otherwise it is indeterminate, so that
//!   the claim's release is sent to the node (safety rule 3 in docs/proofs.md).
//! - An undo has no outcome, so it never counts towards a majority. If it fails, the release is retried.

use super::{
    context::{Deferred, NodeContext},
    request::{ClaimCommand, Reply},
};
use crate::{
    claim::command::{Command, ConnectionId, Outcome, Response},
    protocol::{TurnKey, decode::decode, error::Failure},
};

/// What happened to a command.
pub(super) enum Completion<'a> {
    /// The server replied, possibly with an error. The reply has been matched to the command.
    Replied(&'a Reply),
    /// The command was never put in flight.
    NotSent(Failure),
    /// The command was put in flight, but its next try was not sent because the claim was withdrawn. That try would
    /// have had this turn key.
    Withdrawn(TurnKey),
    /// The command was in flight, and no reply will arrive.
    Failed(Failure),
    /// No reply arrived in time. The command stays in flight, and is completed again later.
    TimedOut(Failure),
}

impl ClaimCommand {
    /// Records `completion` on the claim, and defers the resulting wake-ups.
    pub(super) fn complete(
        self,
        completion: Completion<'_>,
        context: &NodeContext,
        connection_id: ConnectionId,
        deferred: &mut Deferred,
    ) {
        let Self { claim, round_command, is_undo, .. } = self;
        let (node, command) = (context.index, round_command.command);
        if is_undo {
            if !matches!(completion, Completion::Replied(Ok(_)) | Completion::TimedOut(_)) {
                let wakeups = claim.require_release_retry(node);
                deferred.claims.push((claim, wakeups));
            }
            return;
        }
        let outcome = completion.into_outcome(command, context, connection_id);
        // On a cluster, a command may be resent, so this grant may have run after the claim's release.
        let may_follow_release = !connection_id.is_single_server
            && command.may_grant()
            && matches!(
                outcome,
                Outcome::Replied(Response::Granted { .. } | Response::AlreadyOwned { .. })
            )
            && claim.is_withdrawn();
        if may_follow_release {
            let wakeups = claim.require_release_retry(node);
            deferred.claims.push((claim.clone(), wakeups));
        }
        let wakeups = claim.record_outcome(node, round_command, connection_id, outcome);
        deferred.claims.push((claim, wakeups));
    }
}

impl Completion<'_> {
    /// Decodes a reply. For a failure, determines whether the server may have executed the command nevertheless.
    fn into_outcome(
        self,
        command: Command,
        context: &NodeContext,
        connection_id: ConnectionId,
    ) -> Outcome {
        match self {
            Self::Replied(reply) => {
                let value = reply.as_ref().map_err(Failure::clone);
                match value.and_then(|value| Ok(decode(command, value)?)) {
                    Ok(response) => Outcome::Replied(response),
                    // An error proves that the command had no effect only on a single server. On a cluster, redis-rs and
                    // the transport resend commands, and an earlier try may have been applied.
                    Err(failure) if connection_id.is_single_server && failure.was_not_applied() => {
                        Outcome::NotApplied(context.error(failure))
                    }
                    Err(failure) => Outcome::Indeterminate(context.error(failure)),
                }
            }
            Self::NotSent(failure) => Outcome::NotSent(context.error(failure)),
            // A repeat would have reported a grant. That grant may follow the release, so another release is needed.
            Self::Withdrawn(turn_key) if may_have_run_before(turn_key, connection_id) => {
                Outcome::Indeterminate(context.error(Failure::Withdrawn))
            }
            // Any earlier try was rejected, so the command had no effect.
            Self::Withdrawn(_) => Outcome::NotApplied(context.error(Failure::Withdrawn)),
            Self::Failed(failure) => Outcome::Indeterminate(context.error(failure)),
            Self::TimedOut(failure) => Outcome::TimedOut(context.error(failure)),
        }
    }
}

/// Whether a command with this turn key repeats one that the server may have executed. On a cluster, redis-rs and the
/// transport resend commands, and the driver cancels those resends without waiting for the last reply.
pub(super) const fn may_have_run_before(turn_key: TurnKey, connection_id: ConnectionId) -> bool {
    !connection_id.is_single_server && matches!(turn_key, TurnKey::Rejected(_))
}
