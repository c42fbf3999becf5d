//! Whoever wants the lock: an attempt, and what drives it as `acquire` and the renewals do.

use redlatch::internals::model::{Ask, Attempt, Count, Leave, Name, Next, Reply};

use crate::shortcut::Shortcut;

/// What happens to a guard. Its whole life follows from these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// It begins, and asks for the lock with this proposal.
    Acquire(Name, Count),
    /// It begins, and wants to share the lock that has this token.
    Adopt(Name, Count),
    Hear {
        node: u8,
        round: u8,
        ask: Ask,
        reply: Reply,
    },
    /// It does what its votes allow by now.
    Decide,
    /// A renewal is due.
    Extend,
    /// The renewal has succeeded, and what is gone is put back.
    Heal,
    /// It goes, and wishes to leave this.
    Go(Leave),
}

/// How a guard stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Stage {
    #[default]
    Idle,
    Asking {
        /// Its votes allow something.
        is_ready: bool,
    },
    Held {
        token: Count,
        /// It has not heard that the lock is lost.
        is_valid: bool,
        /// A majority has confirmed the last renewal.
        is_renewed: bool,
    },
    /// It has gone. It had this token, if ever it had the lock, and knows by now whether that was its own to the end.
    Over { token: Option<Count>, verdict: Option<bool> },
}

/// A command that is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Sent {
    pub node: u8,
    pub round: u8,
    pub ask: Ask,
}

#[derive(Debug)]
pub struct Guard {
    attempt: Attempt,
    name: Name,
    nodes: usize,
    without: Option<Shortcut>,
    /// The token of the lock that it wants to share.
    shares: Option<Count>,
    /// The round of its last renewal, or that in which it asked to share the lock.
    round: u32,
    token: Option<Count>,
    is_over: bool,
    sent: Vec<Sent>,
}

impl Guard {
    /// Lives through these events. Returns also what is sent at the last.
    pub fn after(
        events: &[Event],
        nodes: usize,
        without: Option<Shortcut>,
    ) -> Option<(Self, Vec<Sent>)> {
        let (Event::Acquire(name, _) | Event::Adopt(name, _)) = *events.first()? else {
            return None;
        };
        let shares = match events[0] {
            Event::Adopt(_, token) => Some(token),
            _ => None,
        };
        let attempt = Attempt::new(name, nodes, shares.is_some());
        let (token, is_over, sent) = (None, false, Vec::new());
        let mut guard =
            Self { attempt, name, nodes, without, shares, round: 0, token, is_over, sent };
        for event in events {
            guard.sent.clear();
            guard.live(*event);
        }
        let sent = std::mem::take(&mut guard.sent);
        Some((guard, sent))
    }

    fn live(&mut self, event: Event) {
        match event {
            Event::Acquire(_, proposal) => drop(self.ask_all(Ask::Acquire(proposal))),
            Event::Adopt(_, token) => self.round = self.ask_all(Ask::Adopt(token)),
            Event::Hear { node, round, ask, reply } => {
                self.attempt.hear(node.into(), round.into(), ask, reply);
            }
            Event::Decide => self.decide(),
            Event::Extend => {
                self.round = self.ask_all(Ask::Extend(self.token.unwrap_or_default()));
            }
            Event::Heal => {
                let gone = self.attempt.to_heal();
                if !gone.is_empty() {
                    self.ask(&gone, Ask::Heal(self.token.unwrap_or_default()));
                }
            }
            Event::Go(leave) => self.go(leave),
        }
    }

    fn decide(&mut self) {
        match self.next() {
            Next::Hold(token) if self.attempt.hold(token) => {
                self.token = Some(token);
                if self.name.id != 0 && self.shares.is_none() {
                    self.ask_all(Ask::Mark(token));
                }
            }
            Next::Raise(to, nodes) => {
                let round = self.ask(&nodes, Ask::Raise(to));
                if self.without == Some(Shortcut::AwaitedRaise) {
                    for node in nodes {
                        self.attempt.hear(node, round, Ask::Raise(to), Reply::Ours(to));
                    }
                }
            }
            Next::Hold(_) | Next::GiveUp => self.go(Leave::Nothing),
            Next::Wait => {}
        }
    }

    fn next(&self) -> Next {
        match self.shares {
            Some(token) if self.is_confirmed() => Next::Hold(token),
            Some(_) => Next::Wait,
            None => self.attempt.next(),
        }
    }

    /// Whether a majority has confirmed what it asked for last.
    fn is_confirmed(&self) -> bool {
        self.round > 0 && self.attempt.confirmed(self.round) > self.nodes / 2
    }

    fn go(&mut self, leave: Leave) {
        self.is_over = true;
        let (round, nodes, ask) = self.attempt.release(leave);
        self.send(round, &nodes, ask);
    }

    fn ask_all(&mut self, ask: Ask) -> u32 {
        self.ask(&(0..self.nodes).collect::<Vec<_>>(), ask)
    }

    fn ask(&mut self, nodes: &[usize], ask: Ask) -> u32 {
        let (round, nodes) = self.attempt.ask(nodes, ask);
        self.send(round, &nodes, ask);
        round
    }

    fn send(&mut self, round: u32, nodes: &[usize], ask: Ask) {
        let sent = |node: &usize| Sent { node: *node as u8, round: round as u8, ask };
        self.sent.extend(nodes.iter().map(sent));
    }

    pub fn stage(&self) -> Stage {
        match (self.is_over, self.token) {
            (true, token) => Stage::Over { token, verdict: self.attempt.verdict() },
            // It may give up at any time, so that this needs no reason.
            (false, None) => {
                Stage::Asking { is_ready: matches!(self.next(), Next::Hold(_) | Next::Raise(..)) }
            }
            (false, Some(token)) => Stage::Held {
                token,
                is_valid: self.attempt.is_valid(),
                is_renewed: self.is_confirmed(),
            },
        }
    }

    /// All that is known to it: two guards that know the same live on alike.
    pub fn known(&self) -> String {
        let Self { attempt, name, shares, round, token, is_over, .. } = self;
        format!("{name:?} {shares:?} {round} {token:?} {is_over} {}", attempt.known())
    }
}
