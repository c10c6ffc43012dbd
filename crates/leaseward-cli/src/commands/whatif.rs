//! `leaseward whatif`: prints the predicted effect on servers.

use leaseward_http::model::Prediction;
use leaseward_state::Code;

use crate::api::route::Route;
use crate::output::diagnostic::Diagnostic;
use crate::output::prediction::show;
use crate::session::Session;

pub(crate) async fn run(session: &Session, event: &[String]) -> Result<(), Diagnostic> {
    let words: Vec<_> = event.iter().map(String::as_str).collect();
    let ["machine", machines, "down"] = words[..] else {
        return Err(Diagnostic::new(
            Code::BadValue,
            format!("cannot predict `{}`: expected `machine NAME down`", words.join(" ")),
        )
        .hint("leaseward whatif machine m1 down"));
    };
    session
        .show(|| async {
            let prediction: Prediction = session.api.get(Route::from("/v1/whatif").with("down", machines)).await?;
            show(&session.output, &prediction)
        })
        .await
}
