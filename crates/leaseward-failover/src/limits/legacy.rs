//! The released names of limits that have since been renamed.

#[doc(hidden)]
pub use super::{
    MASS_LOSS_WINDOW as BRAKE_WINDOW, PLAN_RETRY as PLAN_AGAIN, PREDICTION_ROUNDS_MAX as FORESEEN_ROUNDS_MAX,
    WALL_CLOCK_INTERVAL as CLOCK_AGAIN,
};
