//! Failures of the network that carries floating addresses.
