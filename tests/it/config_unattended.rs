//! Publishing from cron and CI.
