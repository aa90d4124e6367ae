# Sends five requests through a limit of three that counts in Rails' Redis cache store, and prints their statuses.
require 'logger'
require 'active_support'
require 'active_support/core_ext'
require 'rack/attack'

Rack::Attack.cache.store = ActiveSupport::Cache::RedisCacheStore.new(url: "redis://#{ARGV[0]}")
Rack::Attack.throttle('per-ip', limit: 3, period: 3600, &:ip)
site = Rack::MockRequest.new(Rack::Attack.new(->(_) { [200, {}, []] }))
puts Array.new(5) { site.get('/', 'REMOTE_ADDR' => '192.0.2.1').status }.join(' ')
