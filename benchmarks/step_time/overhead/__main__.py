from benchmarks.support.command import main

if __name__ == "__main__":
    main("step_time.overhead", "start_time", "command_time")
