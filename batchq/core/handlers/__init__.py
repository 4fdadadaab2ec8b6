"""An app's handlers, with their options, policies and limits, and what other libraries add to them."""
