//! A client in the model: the crate's claim, driven the way `acquire`, renewal and healing drive it.

use redlatch::internals::model::{Attempt, Command, Counter, Identity, Next, ReleaseMark, Reply};

use crate::shortcut::OmittedRule;

/// An input to a guard. The sequence of events determines its state completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// Starts acquiring the lock with this proposal.
    Acquire(Identity, Counter),
    /// Starts adopting or joining the lock that has this token.
    Adopt(Identity, Counter),
    Receive {
        node: u8,
        round: u8,
        request: Command,
        reply: Reply,
    },
    /// Acts on the votes received so far.
    Decide,
    /// A renewal is due.
    Extend,
    /// Restores missing keys, as far as the replies to the last renewal allow.
    Heal,
    /// Releases the lock, or cancels the attempt.
    Release(ReleaseMark),
}

/// The part of a guard's state that the search can observe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Stage {
    #[default]
    Idle,
    Acquiring {
        /// The votes allow holding the lock or raising counters.
        is_ready: bool,
    },
    Held {
        token: Counter,
        /// The guard has not detected a loss.
        is_valid: bool,
        /// A majority has confirmed the last renewal.
        is_renewed: bool,
        /// The guard has sent a renewal.
        may_heal: bool,
    },
    /// `token` is set if the guard ever held the lock, and `release_ok` once the result of the release is known.
    Released { token: Option<Counter>, release_ok: Option<bool> },
}

/// A command that a guard sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Outgoing {
    pub node: u8,
    pub round: u8,
    pub request: Command,
}

#[derive(Debug)]
pub struct Guard {
    attempt: Attempt,
    name: Identity,
    nodes: usize,
    omitted: Option<OmittedRule>,
    /// The token of the lock to adopt or join.
    adopt_token: Option<Counter>,
    /// The round of the last renewal, or of the adoption.
    round: u32,
    token: Option<Counter>,
    is_released: bool,
    has_extended: bool,
    /// The nodes that have not replied to the acquire. Only tracked without [`OmittedRule::UnknownGrant`].
    unanswered: Vec<usize>,
    /// The nodes whose counters are not checked. Only used if a rule on moved counters is omitted.
    unchecked: Vec<usize>,
    sent: Vec<Outgoing>,
}

impl Guard {
    /// Rebuilds a guard from `events`. Also returns the commands that the last event sends.
    pub fn replay(
        events: &[Event],
        nodes: usize,
        omitted: Option<OmittedRule>,
    ) -> Option<(Self, Vec<Outgoing>)> {
        let (Event::Acquire(name, _) | Event::Adopt(name, _)) = *events.first()? else {
            return None;
        };
        let adopt_token = match events[0] {
            Event::Adopt(_, token) => Some(token),
            _ => None,
        };
        let attempt = Attempt::new(name, nodes, adopt_token.is_some());
        let unanswered_count = if omitted == Some(OmittedRule::UnknownGrant) { nodes } else { 0 };
        let mut guard = Self {
            attempt,
            name,
            nodes,
            omitted,
            adopt_token,
            round: 0,
            token: None,
            is_released: false,
            has_extended: false,
            unanswered: (0..unanswered_count).collect(),
            unchecked: Vec::new(),
            sent: Vec::new(),
        };
        for event in events {
            guard.sent.clear();
            guard.apply(*event);
        }
        let sent = std::mem::take(&mut guard.sent);
        Some((guard, sent))
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Acquire(_, proposal) => drop(self.request_all(Command::Acquire(proposal))),
            Event::Adopt(_, token) => self.round = self.request_all(Command::Adopt(token)),
            // Without this rule, `decide` has already counted the raise as confirmed.
            Event::Receive { request: Command::Raise(_), .. }
                if self.omitted == Some(OmittedRule::AwaitedRaise) => {}
            Event::Receive { node, round, request, reply } => {
                self.receive(node.into(), round.into(), request, reply);
            }
            Event::Decide => self.decide(),
            Event::Extend => {
                self.has_extended = true;
                self.round = self.request_all(Command::Extend(self.token.unwrap_or_default()));
            }
            Event::Heal => self.heal(),
            Event::Release(leave) => self.release(leave),
        }
    }

    fn receive(&mut self, node: usize, round: u32, request: Command, mut reply: Reply) {
        if self.omitted == Some(OmittedRule::UnknownGrant) && matches!(request, Command::Acquire(_))
        {
            let Some(index) = self.unanswered.iter().position(|other| *other == node) else {
                return;
            };
            self.unanswered.remove(index);
        }
        if let (Reply::Granted(counter) | Reply::Ours(counter), Some(token)) =
            (&mut reply, self.token)
            && self.unchecked.contains(&node)
        {
            *counter = token;
        }
        self.attempt.record_reply(node, round, request, reply);
    }

    fn heal(&mut self) {
        for node in std::mem::take(&mut self.unanswered) {
            self.attempt.record_reply(node, 1, Command::Acquire(0), Reply::Refused);
        }
        let has_confirmation = self.attempt.confirmed(self.round) > 0;
        let nodes = match self.omitted {
            Some(OmittedRule::HealConfirmed) if !has_confirmation => self.attempt.to_heal(),
            Some(OmittedRule::HealUngranted) if has_confirmation => self.attempt.to_heal(),
            _ => self.attempt.to_heal_after(self.round),
        };
        match self.omitted {
            Some(OmittedRule::MovedCounter) => self.unchecked.extend(&nodes),
            Some(OmittedRule::LaterRound) if self.is_confirmed() => self.unchecked.extend(&nodes),
            _ => {}
        }
        if !nodes.is_empty() {
            self.request(&nodes, Command::Heal(self.token.unwrap_or_default()));
        }
    }

    fn decide(&mut self) {
        match self.next() {
            Next::Hold(token) if self.attempt.hold(token) => {
                self.token = Some(token);
                if self.name.id != 0 && self.adopt_token.is_none() {
                    self.request_all(Command::Mark(token));
                }
            }
            Next::Raise(to, nodes) => {
                let round = self.request(&nodes, Command::Raise(to));
                if self.omitted == Some(OmittedRule::AwaitedRaise) {
                    for node in nodes {
                        self.attempt.record_reply(node, round, Command::Raise(to), Reply::Ours(to));
                    }
                }
            }
            Next::Hold(_) | Next::GiveUp => self.release(ReleaseMark::Nothing),
            Next::Wait => {}
        }
    }

    fn next(&self) -> Next {
        match self.adopt_token {
            Some(token) if self.is_confirmed() => Next::Hold(token),
            Some(_) => Next::Wait,
            None => self.attempt.next(),
        }
    }

    /// Whether a majority has confirmed the last renewal or the adoption.
    fn is_confirmed(&self) -> bool {
        self.round > 0 && self.attempt.confirmed(self.round) > self.nodes / 2
    }

    fn release(&mut self, leave: ReleaseMark) {
        self.is_released = true;
        let (round, nodes, request) = self.attempt.release(leave);
        self.send(round, &nodes, request);
    }

    fn request_all(&mut self, request: Command) -> u32 {
        self.request(&(0..self.nodes).collect::<Vec<_>>(), request)
    }

    fn request(&mut self, nodes: &[usize], request: Command) -> u32 {
        let (round, nodes) = self.attempt.begin_round(nodes, request);
        self.send(round, &nodes, request);
        round
    }

    fn send(&mut self, round: u32, nodes: &[usize], request: Command) {
        let sent = |node: &usize| Outgoing { node: *node as u8, round: round as u8, request };
        self.sent.extend(nodes.iter().map(sent));
    }

    pub fn stage(&self) -> Stage {
        match (self.is_released, self.token) {
            (true, token) => Stage::Released { token, release_ok: self.attempt.release_result() },
            // The search can cancel an attempt at any time, so `Next::GiveUp` needs no step of its own.
            (false, None) => Stage::Acquiring {
                is_ready: matches!(self.next(), Next::Hold(_) | Next::Raise(..)),
            },
            (false, Some(token)) => Stage::Held {
                token,
                is_valid: self.attempt.is_valid(),
                is_renewed: self.is_confirmed(),
                may_heal: self.has_extended,
            },
        }
    }

    /// The complete state as text. Two guards with equal fingerprints behave identically.
    pub fn fingerprint(&self) -> String {
        let Self { name, adopt_token, round, token, is_released, has_extended, .. } = self;
        let own = (name, adopt_token, round, token, is_released, has_extended);
        format!("{own:?} {:?} {:?} {}", self.unanswered, self.unchecked, self.attempt.state_text())
    }
}
