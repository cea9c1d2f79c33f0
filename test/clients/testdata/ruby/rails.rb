# Tests Rails' RedisCacheStore.

begin
  require "logger"
  require "redis"
  require "active_support"
  require "active_support/cache"
rescue LoadError => error
  puts error.message
  exit 77
end
puts "Rails #{ActiveSupport.version}, redis-rb #{Redis::VERSION}"

def same(want, got)
  raise "got #{got.inspect}, want #{want.inspect}" unless want == got
end

cache, other = ENV.fetch("SERVERS").split(",").map do |server|
  # A loaded machine can exceed the default timeout of one second.
  ActiveSupport::Cache.lookup_store(:redis_cache_store, url: "redis://#{server}", read_timeout: 60)
end

same [1], cache.fetch("user", expires_in: 3600) { [1] }
same [1], other.fetch("user") { "loaded again" }
same false, other.write("user", "new", unless_exist: true)
other.delete("user")
same false, cache.exist?("user")

pages = { "page/1" => "one", "page/2" => "two" }
cache.write_multi(pages)
same pages, other.read_multi(*pages.keys, "missing")
same 5, cache.increment("count", 5, expires_in: 3600)
same 4, other.decrement("count")

other.delete_matched("page/*")
same({}, cache.read_multi(*pages.keys))
same "4", cache.read("count", raw: true)
other.clear
same nil, cache.read("count", raw: true)
