pytest_plugins = ["tollgate_ratelimit.pytest_plugin"]
