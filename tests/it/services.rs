//! Daemons, OCF agents and servers without a command.
