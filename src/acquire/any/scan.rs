//! Looking at many locks at once, without taking any.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::Tactics;
use crate::{
    acquire::attempt::AskOrder,
    claim::tally::RoundSummary,
    engine::{Keeper, outage::Health},
    node::read::Peek,
    types::{key::Key, token::OwnerToken},
};

/// What the nodes say of a lock that nobody has tried to take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Look {
    Free,
    /// Held, by the owner in this value, as this node says.
    Held(OwnerToken, usize),
    Unknown,
}

/// What some nodes have said of one lock.
#[derive(Clone, Default)]
struct Sight {
    free: usize,
    held: Vec<(usize, OwnerToken)>,
}

/// Looks whether each of the locks is held, in one round: at its first node, or at all where a majority is needed to tell.
pub(super) async fn look(
    keeper: &Arc<Keeper>,
    keys: &[Arc<Key>],
    tactics: &Tactics<'_>,
) -> (Vec<Look>, Health) {
    let quorum = &keeper.quorum;
    let nodes = keeper.quorum.len();
    let each = if tactics.ask_order == AskOrder::OneFirst { 1 } else { nodes };
    // So many must say that a key is there.
    let needed = if each == 1 { 1 } else { nodes - quorum.needed() + 1 };
    let mut asked = vec![Vec::new(); nodes];
    for (place, key) in keys.iter().enumerate() {
        quorum.order_of(key).into_iter().take(each).for_each(|node| asked[node].push(place));
    }
    let began = Instant::now();
    let values = async |(node, places): (usize, &Vec<usize>)| {
        (node, quorum.client(node).values(&pick(keys, places)).await)
    };
    let places = asked.iter().enumerate().filter(|(_, places)| !places.is_empty());
    let mut answers: FuturesUnordered<_> = places.map(values).collect();
    let mut sights = vec![Sight::default(); keys.len()];
    let mut heard = RoundSummary::new(nodes);
    let mut looks = vec![Look::Unknown; keys.len()];
    while let Some((node, answer)) = quorum.attend(answers.next(), tactics.until).await.flatten() {
        let values = heard.record(answer).into_iter().flatten();
        for (&place, value) in asked[node].iter().zip(values) {
            sights[place].note(node, value);
            looks[place] = sights[place].judge(each, needed);
        }
        // Half of an even number rules a majority out, but does not tell whether one answers.
        let is_known = each == 1 || Health::of(heard.clone()).is_known();
        if is_known && !looks.contains(&Look::Unknown) {
            break;
        }
    }
    let health = Health::of(heard.clone());
    if let Some(held) = looks.iter().position(|look| matches!(look, Look::Held(..))) {
        keeper.queues.note(&keys[held], began, &health);
    }
    (looks, health)
}

/// Finds out until when locks are held, each at the node that has told of it. `None`: nobody knows, or for ever.
pub(super) async fn ends(
    keeper: &Arc<Keeper>,
    held: &[(Arc<Key>, usize)],
    tactics: &Tactics<'_>,
) -> Vec<Option<Instant>> {
    let mut ends = vec![None; held.len()];
    let at = |node: usize| (0..held.len()).filter(move |&place| held[place].1 == node);
    let lives = async |node: usize| {
        let keys: Vec<_> = at(node).map(|place| held[place].0.clone()).collect();
        (node, keeper.quorum.client(node).ttls(&keys).await)
    };
    let told = (0..keeper.quorum.len()).filter(|&node| at(node).next().is_some());
    let mut answers: FuturesUnordered<_> = told.map(lives).collect();
    while let Some((node, answer)) =
        keeper.quorum.attend(answers.next(), tactics.until).await.flatten()
    {
        let now = Instant::now();
        for (place, life) in at(node).zip(answer.into_iter().flatten()) {
            ends[place] = life.and_then(|life| now.checked_add(life));
        }
    }
    ends
}

fn pick(keys: &[Arc<Key>], places: &[usize]) -> Vec<Arc<Key>> {
    places.iter().map(|&place| keys[place].clone()).collect()
}

impl Sight {
    fn note(&mut self, node: usize, value: Peek) {
        match value {
            Peek::Missing => self.free += 1,
            Peek::Value(value) => self.held.push((node, value)),
            Peek::Unknown => {}
        }
    }

    /// Judges the lock, if `asked` nodes are asked and so many must say that it is held.
    fn judge(&self, asked: usize, needed: usize) -> Look {
        match self.held.first() {
            Some((node, value)) if self.held.len() >= needed => Look::Held(value.clone(), *node),
            _ if self.free > asked - needed => Look::Free,
            _ => Look::Unknown,
        }
    }
}
