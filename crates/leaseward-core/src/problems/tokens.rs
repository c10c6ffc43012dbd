//! Finds access tokens that are in use and expire soon, and clients that hold nearly all that they may.

use leaseward_state::access::AccessToken;
use leaseward_state::notify::Problem;
use leaseward_state::shares::Pool;
use leaseward_state::{State, UnixMillis};

use super::kinds;
use super::text::time;
use crate::limits::KV_QUOTA_WARN_PERCENT;
use crate::survey::Survey;

const DAY_MS: u64 = 86_400_000;

pub(super) fn find(survey: &Survey, state: &State, now_ms: u64) -> Vec<Problem> {
    let expiring = state.access().tokens.iter().filter_map(|(name, token)| {
        let used = *survey.nodes.iter().filter_map(|node| node.response.health.used_tokens.get(name)).max()?;
        let until = expiry_to_report(token, used, now_ms)?;
        let verb = if token.is_over(UnixMillis(now_ms)) { "expired" } else { "expires" };
        let text = format!(
            "access token {name} is in use, and {verb} at {}: give its users a new token, and revoke this one",
            time(until)
        );
        let problem = kinds::TOKEN_EXPIRING.of("token", name, text).then("leaseward token ls");
        Some(Problem { expires: Some(until), ..problem })
    });
    expiring.chain(Pool::ALL.into_iter().find_map(|pool| near_limit(state, pool))).collect()
}

/// Returns a token's expiry during the last third of its lifetime, and afterwards until its last use is long ago.
fn expiry_to_report(token: &AccessToken, used: UnixMillis, now_ms: u64) -> Option<UnixMillis> {
    let until = token.until?;
    let lifetime = until.0.saturating_sub(token.made.0);
    // An earlier use was of another token with this name.
    let is_in_use = used >= token.made && now_ms.saturating_sub(used.0) <= lifetime.min(31 * DAY_MS);
    (is_in_use && until.0.saturating_sub(now_ms) <= (lifetime / 3).min(14 * DAY_MS)).then_some(until)
}

fn near_limit(state: &State, pool: Pool) -> Option<Problem> {
    let (total, limit) = (pool.total(state), pool.limit_of_large_holders());
    if ((total * 100 / limit) as u64) < KV_QUOTA_WARN_PERCENT {
        return None;
    }
    let text = format!("the cluster has {total} {}, and refuses more from {limit} on", pool.name());
    Some(match pool.largest_holder(state) {
        Some((token, held)) => {
            let text = format!("{text}; token {token} has {held} of them: correct its program, or revoke it");
            kinds::CLIENTS_NEAR_LIMIT.of_cluster("clients", text, &format!("leaseward token revoke {token}"))
        }
        None => kinds::CLIENTS_NEAR_LIMIT.of_cluster("clients", text, "leaseward lease ls"),
    })
}

#[cfg(test)]
mod tests {
    use leaseward_state::config::Digest;

    use super::*;

    #[test]
    fn used_token_is_reported_in_the_last_part_of_its_life_and_for_a_while_after_it() {
        for (until, used, now, is_reported) in [
            (40, 29, 29, false),
            (40, 20, 30, true),
            (40, 39, 60, true),
            (40, 39, 70, false),
            (40, 9, 30, false),
            (375, 360, 360, false),
            (375, 331, 361, true),
            (375, 300, 361, false),
        ] {
            let [made, until, used] = [10, until, used].map(|day| UnixMillis(day * DAY_MS));
            let token =
                AccessToken { hash: Digest([0; 32]), roles: Vec::new(), until: Some(until), by: String::new(), made };
            assert_eq!(expiry_to_report(&token, used, now * DAY_MS).is_some(), is_reported, "{token:?} on day {now}");
        }
    }
}
