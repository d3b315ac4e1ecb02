# For scripts/failover.py: Sidekiq, configured for Sentinel, runs until it is killed.

require "sidekiq"

sentinels = ENV.fetch("JOB_SENTINELS").split(",").map { { host: "127.0.0.1", port: Integer(_1) } }
redis = { url: "redis://mymaster", sentinels: sentinels, role: :master }
Sidekiq.configure_client { |config| config.redis = redis }
Sidekiq.configure_server { |config| config.redis = redis }

class Record
  include Sidekiq::Worker

  def perform(began)
    File.write(ENV.fetch("JOB_RECORD"), "#{began} #{Time.now.to_f}\n", mode: "a")
  end
end

return if Sidekiq.server?

spawn("sidekiq", "-r", File.expand_path(__FILE__), "-c", "2")
loop do
  begin
    Record.perform_async(Time.now.to_f)
  rescue StandardError => why
    warn "#{why.class}: #{why.message}"
  end
  sleep 0.05
end
