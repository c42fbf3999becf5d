//! The order in which contenders run.

/// The indices of `count` contenders, rotated by one each round so that every contender gets to run first.
pub fn rotation(round: usize, count: usize) -> impl Iterator<Item = usize> {
    (0..count).map(move |index| (round + index) % count)
}

#[cfg(test)]
mod tests {
    use super::rotation;

    #[test]
    fn rotation_moves_first_contender_to_end_of_next_round() {
        let order = |round| rotation(round, 3).collect::<Vec<_>>();
        assert_eq!([order(0), order(1), order(5)], [[0, 1, 2], [1, 2, 0], [2, 0, 1]]);
    }
}
