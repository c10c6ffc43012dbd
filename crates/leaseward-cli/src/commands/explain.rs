//! `leaseward explain`: prints the built-in page of an error code, or the cluster's explanation of an object's state.

use leaseward_http::model::Explanation;
use leaseward_state::Code;

use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::printer::{self, Output, column, field, line};
use crate::session::Session;

include!(concat!(env!("OUT_DIR"), "/pages.rs"));

pub(crate) fn page(subject: &str) -> Result<(), Diagnostic> {
    let code = subject.to_uppercase();
    match PAGES.iter().find(|(known, _)| *known == code) {
        Some((_, page)) => {
            page.trim_end().lines().for_each(line);
            Ok(())
        }
        None => Err(Diagnostic::new(Code::NotFound, format!("unknown error code {subject}"))
            .hint("error codes look like LW0412 and appear in every error message")
            .hint("objects look like server/pay-1; `leaseward explain --help` lists the other kinds")),
    }
}

pub(crate) async fn object(session: &Session, subject: &str) -> Result<(), Diagnostic> {
    let route = Route::explanation(subject)?;
    session
        .show(|| async {
            let explained: Explanation = session.api.get(&route).await?;
            match session.output {
                Output::Table | Output::Wide => {
                    text(&explained, session.output == Output::Wide).iter().for_each(|text| line(text));
                    Ok(())
                }
                _ => printer::object(&session.output, &explained, &[column("IS", |row| field(row, "sentence"))]),
            }
        })
        .await
}

/// Formats an explanation as lines of text, with its events if `wide`.
fn text(explained: &Explanation, wide: bool) -> Vec<String> {
    let mut lines = vec![explained.sentence.clone()];
    let longest = explained.facts.iter().map(|fact| fact.subject.chars().count()).max().unwrap_or(0).max(7);
    for (i, reason) in explained.because.iter().enumerate() {
        lines.push(format!("  {:<longest$}  {reason}", if i == 0 { "because" } else { "" }));
    }
    let mut before = "";
    for fact in &explained.facts {
        let subject = if fact.subject == before { "" } else { fact.subject.as_str() };
        lines.push(format!("  {subject:<longest$}  {}", fact.text));
        before = &fact.subject;
    }
    if wide && !explained.events.is_empty() {
        lines.push("Recent events".into());
        lines.extend(explained.events.iter().map(|event| format!("  {}  {}", event.at, event.text)));
    }
    if !explained.hints.is_empty() {
        lines.push("Next steps".into());
        let longest = explained.hints.iter().map(|hint| hint.command.chars().count()).max().unwrap_or(0);
        lines.extend(explained.hints.iter().map(|hint| format!("  {:<longest$}   {}", hint.command, hint.why)));
    }
    lines
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use leaseward_http::model::{Fact, Hint, StringU64};

    use super::*;

    #[test]
    fn explanation_is_rendered_as_prose() {
        let fact = |subject: &str, text: &str| Fact { subject: subject.into(), text: text.into() };
        let explained = Explanation {
            name: "server/report".into(),
            revision: StringU64(7),
            sentence: "report is FAILED and will not be tried again until you act.".into(),
            because: vec!["it failed 6 times; last on m4: exit 1".into(), "it is so".into()],
            facts: vec![
                fact("m4", "failed: exit 1"),
                fact("m4", "failed: exit 2"),
                fact("machine-10", "could take it"),
            ],
            hints: vec![
                Hint { command: "leaseward server start report".into(), why: "try again".into() },
                Hint { command: "leaseward events --for server/report".into(), why: "see what happened".into() },
            ],
            events: Vec::new(),
        };
        expect![[r#"
            report is FAILED and will not be tried again until you act.
              because     it failed 6 times; last on m4: exit 1
                          it is so
              m4          failed: exit 1
                          failed: exit 2
              machine-10  could take it
            Next steps
              leaseward server start report          try again
              leaseward events --for server/report   see what happened
        "#]]
        .assert_eq(&(text(&explained, false).join("\n") + "\n"));
    }
}
