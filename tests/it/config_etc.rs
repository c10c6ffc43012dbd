//! Stock trees from `/etc`, with their real programs.
