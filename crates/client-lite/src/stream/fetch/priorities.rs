//! The order in which the jobs of several queues begin. This module has no clock and sends nothing.

/// One queue.
#[derive(Clone, Copy)]
pub(super) struct Share {
    /// The jobs that wait.
    pub(super) jobs: usize,
    /// Without weights, an earlier queue always comes first.
    pub(super) weight: Option<f64>,
    /// Grows by its weight in each turn in which it has jobs, and falls when it gets the turn.
    pub(super) credit: f64,
}

/// Takes one job, and returns the position of its queue. With weights, this is the smooth weighted
/// round robin of nginx, in which a queue without jobs saves up no turns.
pub(super) fn take_turn(shares: &mut [Share]) -> Option<usize> {
    let mut total = 0.0;
    let mut chosen: Option<(usize, f64)> = None;
    for (at, share) in shares.iter_mut().enumerate().filter(|(_, it)| it.jobs > 0) {
        let Some(weight) = share.weight else {
            share.jobs -= 1;
            return Some(at);
        };
        (share.credit, total) = (share.credit + weight, total + weight);
        if chosen.is_none_or(|(_, highest)| share.credit > highest) {
            chosen = Some((at, share.credit));
        }
    }
    let (at, _) = chosen?;
    shares[at].credit -= total;
    shares[at].jobs -= 1;
    Some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(shares: &mut [Share]) -> Vec<usize> {
        std::iter::from_fn(|| take_turn(shares)).collect()
    }

    #[test]
    fn earlier_queue_comes_first() {
        let mut shares = [0, 2, 1].map(|jobs| Share { jobs, weight: None, credit: 0.0 });
        assert_eq!(turns(&mut shares), [1, 1, 2]);
    }

    #[test]
    fn weights_share_the_turns_evenly_and_an_empty_queue_saves_up_none() {
        let share = |jobs, weight| Share { jobs, weight: Some(weight), credit: 0.0 };
        let mut shares = [share(0, 0.75), share(100, 0.25)];
        assert_eq!(turns(&mut shares), [1; 100]);
        (shares[0].jobs, shares[1].jobs) = (6, 2);
        assert_eq!(turns(&mut shares), [0, 0, 1, 0, 0, 0, 1, 0]);
    }
}
